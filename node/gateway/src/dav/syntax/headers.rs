//! Parses the `Depth`, `Overwrite` and `Timeout` headers.

/// The value of `Depth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Only the resource itself.
    Zero,
    /// The resource and its direct children.
    One,
    /// The resource and all its descendants.
    Infinity,
}

impl Depth {
    /// Parses the value; `None` if it is none of the three.
    pub fn parse(value: &str) -> Option<Depth> {
        match value.trim() {
            "0" => Some(Depth::Zero),
            "1" => Some(Depth::One),
            value if value.eq_ignore_ascii_case("infinity") => Some(Depth::Infinity),
            _ => None,
        }
    }
}

/// Parses `Overwrite`; `None` if it is neither `T` nor `F`.
pub fn overwrite(value: &str) -> Option<bool> {
    match value.trim() {
        "T" | "t" => Some(true),
        "F" | "f" => Some(false),
        _ => None,
    }
}

/// Returns the first value of `Timeout` in seconds, or `None` if it is `Infinite` or malformed.
pub fn timeout_seconds(value: &str) -> Option<u64> {
    let first = value.split(',').next()?.trim();
    let (unit, number) = first.split_at_checked("Second-".len())?;
    if unit.eq_ignore_ascii_case("Second-") {
        number.parse().ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_clients_write_them() {
        assert_eq!(Depth::parse("Infinity"), Some(Depth::Infinity));
        assert_eq!(Depth::parse("1"), Some(Depth::One));
        assert_eq!(Depth::parse("2"), None);
        assert_eq!(
            (overwrite("F"), overwrite("t"), overwrite("no")),
            (Some(false), Some(true), None)
        );
        assert_eq!(timeout_seconds("Infinite, Second-4100000000"), None);
        assert_eq!(timeout_seconds("Second-180"), Some(180));
        assert_eq!(timeout_seconds("Second-99999999999999999999999"), None);
        assert_eq!(timeout_seconds("ü"), None);
    }
}
