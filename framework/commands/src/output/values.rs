//! Bytes, sizes, durations and counts as text.

use std::time::Duration;

use hex::FromHexError;

use super::Failure;

/// Encodes bytes as hexadecimal.
pub fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Decodes hexadecimal, ignoring whitespace. Fails on any other character, or an odd number of
/// digits.
pub fn from_hex(text: &str) -> Result<Vec<u8>, Failure> {
    hex::decode(text.replace(char::is_whitespace, "")).map_err(|error| {
        let what = match error {
            FromHexError::OddLength if text.is_ascii() => "has an odd number of digits",
            _ => "is not hexadecimal",
        };
        Failure::usage(format!("{text:?} {what}"))
            .todo("With --hex, write two hexadecimal digits per byte, such as 00ff7a.")
    })
}

/// Formats a duration compactly: 96 µs, 1.3 ms, 12 s.
pub fn format_duration(time: Duration) -> String {
    format_scaled(time.as_micros() as f64, 1000.0, &["µs", "ms", "s"])
}

/// Formats a size compactly: 1.5 GiB, 120 MiB.
pub fn format_size(bytes: u64) -> String {
    format_scaled(bytes as f64, 1024.0, &["B", "KiB", "MiB", "GiB", "TiB"])
}

fn format_scaled(mut number: f64, step: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while number >= step && unit + 1 < units.len() {
        number /= step;
        unit += 1;
    }

    let decimals = if unit > 0 && number < 10.0 { 1 } else { 0 };
    format!("{number:.decimals$} {}", units[unit])
}

/// Formats a count with its noun: 1 thread, 2 threads.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a number with commas as thousands separators.
pub fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trip() {
        assert_eq!(from_hex("00 fF7a").expect("hex"), [0, 0xff, 0x7a]);
        assert_eq!(to_hex(&[0, 0xff, 0x7a]), "00ff7a");
        assert_eq!(from_hex("").expect("hex"), Vec::<u8>::new());
        assert!(
            from_hex("0")
                .expect_err("odd")
                .to_string()
                .contains("odd number")
        );
        assert!(
            from_hex("0g")
                .expect_err("not hex")
                .to_string()
                .contains("not hexadecimal")
        );
    }

    #[test]
    fn digits_are_grouped_by_thousands() {
        assert_eq!(group_digits(0), "0");
        assert_eq!(group_digits(999), "999");
        assert_eq!(group_digits(1000), "1,000");
        assert_eq!(group_digits(12_345_678), "12,345,678");
    }

    #[test]
    fn nouns_follow_their_number() {
        assert_eq!(
            (pluralize(1, "thread"), pluralize(2, "thread")),
            ("1 thread".to_owned(), "2 threads".to_owned())
        );
    }
}
