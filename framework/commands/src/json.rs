//! The JSON form of a service's values.

use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| format!("this value has no JSON form: {error}"))
}

/// Parses JSON, falling back to a bare string so that `Show` and `hello` need no quotes.
pub(crate) fn from_text<T: DeserializeOwned>(text: &[u8]) -> Result<T, String> {
    let json_error = match serde_json::from_slice(text) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };

    // Even valid JSON, such as a number, may be meant as a string.
    let plain = std::str::from_utf8(text)
        .map_err(|error| error.to_string())?
        .trim();
    let string_error = match serde_json::from_value(Value::String(plain.to_owned())) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };

    // Report the error for the form that the user most likely meant.
    let looks_like_json =
        plain.starts_with(['{', '[']) || serde_json::from_slice::<Value>(text).is_ok();
    let error = if looks_like_json {
        json_error
    } else {
        string_error
    };
    Err(error.to_string())
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize, PartialEq, Debug)]
    enum Request {
        Show,
        Add { item: String, count: u32 },
    }

    #[test]
    fn requests_are_json_or_plain_text() {
        let add = Request::Add {
            item: "bolt".into(),
            count: 3,
        };
        assert_eq!(
            from_text(br#"{"Add": {"item": "bolt", "count": 3}}"#),
            Ok(add)
        );
        for show in ["Show", "\"Show\"", "Show\n"] {
            assert_eq!(from_text(show.as_bytes()), Ok(Request::Show));
        }
        assert_eq!(from_text::<String>(b"7"), Ok("7".to_owned()));
        assert_eq!(from_text::<u32>(b"7"), Ok(7));
        let why = |text: &str| from_text::<Request>(text.as_bytes()).expect_err(text);
        assert!(why("Hide").contains("unknown variant `Hide`, expected `Show` or `Add`"));
        assert!(why(r#"{"Add": {"item": "bolt"}}"#).contains("missing field `count`"));
        assert!(why(r#"{"Add": {"item""#).contains("EOF"));
    }
}
