//! Parsers for argument values: durations, sizes and choices.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;

/// Parses a duration such as `30m`. A bare number is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = split(text);
    let unit_seconds = match unit {
        "" | "s" => Some(1),
        "m" => Some(60),
        "h" => Some(3600),
        "d" => Some(24 * 3600),
        _ => None,
    };
    let seconds = unit_seconds.and_then(|unit| Some(u64::from(number.parse::<u32>().ok()?) * unit));
    seconds.map(Duration::from_secs).ok_or_else(|| "expected a duration such as 90s, 10m, 2h or 3d".to_owned())
}

/// Parses a size such as `512M` or `1.5G` into MiB. A bare number is MiB.
///
/// M and G are binary units, as in systemd and QEMU. `MB` is ambiguous, so it is rejected.
pub fn size_mib(text: &str) -> Result<u64, String> {
    let (number, unit) = split(text);
    let unit_mib = match unit.to_ascii_lowercase().as_str() {
        "" | "m" | "mib" => Some(1),
        "g" | "gib" => Some(1 << 10),
        "t" | "tib" => Some(1 << 20),
        "mb" | "gb" | "tb" => {
            return Err(format!("{unit} is ambiguous: use {number}{}iB", unit[..1].to_uppercase()));
        }
        _ => None,
    };
    let size = unit_mib.and_then(|unit| multiply_exact(number, unit));
    size.ok_or_else(|| "expected a whole number of MiB, such as 512M, 1.5G or 2T".to_owned())
}

/// Returns a parser that accepts one of `names`, spelled as in a manifest.
pub fn one_of<T>(names: impl IntoIterator<Item = &'static str>) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value(name.into()))
}

fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let number = text.trim_end_matches(char::is_alphabetic);
    (number.trim_end(), &text[number.len()..])
}

/// Multiplies a decimal number by `unit`. Returns `None` unless the product is an integer.
fn multiply_exact(number: &str, unit: u128) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let product = digits.checked_mul(unit)?;
    (product % divisor == 0).then(|| u64::try_from(product / divisor).ok())?
}

pub fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as zone=a")?;
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_number_and_its_unit() {
        for (text, seconds) in [("90", 90), ("90s", 90), ("30m", 1800), ("1h", 3600), ("1 h", 3600), ("7d", 604_800)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "h", "-1h", "1w", "1H", "1.5h", "99999999999d", "1µ", "1h30m"] {
            assert!(duration(text).unwrap_err().contains("10m"), "{text}");
        }
    }

    #[test]
    fn a_size_is_mib_or_has_a_binary_unit() {
        for (text, mib) in [
            ("0", 0),
            ("64", 64),
            ("64M", 64),
            ("64MiB", 64),
            ("64 mib", 64),
            ("2G", 2048),
            ("2gib", 2048),
            ("1.5G", 1536),
            ("0.5g", 512),
            ("1.50 GiB", 1536),
            ("1T", 1 << 20),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(size_mib(text), Ok(mib), "{text}");
        }
        let huge = format!("1.{}G", "0".repeat(50));
        let wrong =
            ["", "G", "-1", "-1G", "0.5", "0.5M", "0.1G", "1..5G", "1.5.5G", "1K", "1k", "1P", "much", "1µ", "1,5G"];
        for text in [&wrong[..], &["18446744073709551616", "99999999999999999T", &huge]].concat() {
            assert!(size_mib(text).unwrap_err().contains("1.5G"), "{text}");
        }
    }

    #[test]
    fn a_unit_that_may_be_decimal_is_refused_with_the_binary_one() {
        assert_eq!(size_mib("64MB"), Err("MB is ambiguous: use 64MiB".to_owned()));
        assert_eq!(size_mib("1.5 gb"), Err("gb is ambiguous: use 1.5GiB".to_owned()));
    }
}
