//! Checks the setting `--log`.

/// Validates a log filter. `EnvFilter` treats an unknown word as a module name. That is useful next to a
/// level, but on its own the word is probably a mistyped level, and would silence the log.
pub(super) fn check_log_filter(filter: &str) -> Result<(), String> {
    let parts: Vec<&str> = filter.split(',').map(str::trim).collect();
    let is_level = |part: &str| part.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let is_word = |part: &str| part.bytes().all(|byte| byte.is_ascii_alphabetic());
    let has_level = parts.iter().any(|part| is_level(part) || part.contains('='));
    let mistyped = parts.iter().find(|part| is_word(part) && !is_level(part));
    if let Some(word) = mistyped.filter(|word| !has_level && **word != "openraft") {
        return Err(format!(
            "{word:?} is not a level: error, warn, info, debug, trace or off"
        ));
    }
    match tracing_subscriber::EnvFilter::try_new(filter) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{filter:?} is not a filter: {error}")),
    }
}
