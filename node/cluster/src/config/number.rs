//! Numeric settings with a default and a valid range.

use std::str::FromStr;

use serde::Deserialize;

/// A numeric setting whose range, `MIN..=MAX`, is checked during parsing.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "u64")]
pub struct Number<const DEFAULT: u64, const MIN: u64, const MAX: u64>(pub u64);

impl<const DEFAULT: u64, const MIN: u64, const MAX: u64> Number<DEFAULT, MIN, MAX> {
    /// Returns the configured number, or the default if the setting was omitted.
    pub fn of(given: Option<Self>) -> u64 {
        given.map_or(DEFAULT, |Number(value)| value)
    }
}

impl<const DEFAULT: u64, const MIN: u64, const MAX: u64> TryFrom<u64> for Number<DEFAULT, MIN, MAX> {
    type Error = String;

    fn try_from(value: u64) -> Result<Self, String> {
        if (MIN..=MAX).contains(&value) {
            Ok(Number(value))
        } else {
            Err(format!("{value} is not from {MIN} to {MAX}"))
        }
    }
}

impl<const DEFAULT: u64, const MIN: u64, const MAX: u64> FromStr for Number<DEFAULT, MIN, MAX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let value = text.parse::<u64>();
        value
            .map_err(|_| format!("not a number from {MIN} to {MAX}"))?
            .try_into()
    }
}
