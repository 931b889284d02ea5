//! The `webhook` setting. Its URL is a credential, so no error and no `Debug` output shows more of it than
//! the host.

use std::fmt;

use reqwest::Url;

/// The form of the messages that a receiver accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookFormat {
    /// A JSON object with all details.
    Json,
    /// Plain text, with title and priority in headers.
    Ntfy,
    /// A JSON object with only `text`.
    Slack,
}

/// The receiver of notifications.
#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    /// The receiver's URL, which may contain a secret.
    pub url: Url,
    /// The format of the messages.
    pub format: WebhookFormat,
}

impl Webhook {
    /// Parses `[FORMAT+]URL`, or reads it from the file at an absolute path.
    pub(super) fn parse(setting: &str) -> Result<Webhook, String> {
        let text = if setting.starts_with('/') {
            std::fs::read_to_string(setting).map_err(|error| format!("cannot read {setting}: {error}"))?
        } else {
            setting.to_string()
        };
        Webhook::from_url(&text)
            .map_err(|reason| format!("{reason}, or the absolute path of a file that contains one"))
    }

    /// Parses `[FORMAT+]URL`.
    ///
    /// # Errors
    /// What was expected instead.
    pub fn from_url(text: &str) -> Result<Webhook, &'static str> {
        let (format, url) = match text.trim().split_once('+') {
            Some(("json", url)) => (Some(WebhookFormat::Json), url),
            Some(("ntfy", url)) => (Some(WebhookFormat::Ntfy), url),
            Some(("slack", url)) => (Some(WebhookFormat::Slack), url),
            _ => (None, text.trim()),
        };
        let url = Url::parse(url)
            .ok()
            .filter(|parsed| {
                matches!(parsed.scheme(), "http" | "https") && !url.contains(char::is_whitespace)
            })
            .ok_or("expected one http or https URL, optionally after json+, ntfy+ or slack+")?;
        let format = format.unwrap_or(match url.host_str() {
            Some("hooks.slack.com") => WebhookFormat::Slack,
            Some(host) if host.starts_with("ntfy.") => WebhookFormat::Ntfy,
            _ => WebhookFormat::Json,
        });
        Ok(Webhook { url, format })
    }

    /// Returns the only part of the URL that may be shown.
    pub fn host(&self) -> &str {
        self.url.host_str().unwrap_or_default()
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}", self.format, self.host())
    }
}

/// Hides the URLs in an error that quotes the config file.
pub(super) fn without_urls(error: &str) -> String {
    let hide = |line: &str| match line.split_once("://") {
        Some((start, _)) => format!("{start}://…"),
        None => line.to_string(),
    };
    Vec::from_iter(error.lines().map(hide)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_or_host_selects_the_format() {
        for (setting, shown) in [
            ("https://ntfy.sh/secret", "Ntfy at ntfy.sh"),
            ("json+https://ntfy.sh/secret", "Json at ntfy.sh"),
            ("https://hooks.slack.com/secret", "Slack at hooks.slack.com"),
            ("slack+http://me:secret@chat/a+b", "Slack at chat"),
            ("http://chat/a+b", "Json at chat"),
        ] {
            assert_eq!(format!("{:?}", Webhook::parse(setting).unwrap()), shown);
        }
    }

    #[test]
    fn errors_hide_the_url() {
        for setting in [
            "",
            "chat/secret",
            "irc+https://chat/secret",
            "http://a/secret\nhttp://b/",
        ] {
            assert!(!Webhook::parse(setting).unwrap_err().contains("secret"));
        }
        assert_eq!(
            without_urls("webhook = https://a/secret\n^"),
            "webhook = https://…\n^"
        );
    }
}
