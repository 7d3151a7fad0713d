//! Renders a recorded run as an HTML space-time diagram, with one column per process and time
//! running downwards.
//!
//! The page is self-contained. The view and filters are kept in the URL fragment
//! (`#t=10ms..20ms&kind=append,vote&from=n1&text=commit`), so they can be shared as a link.

mod about;
mod data;

use serde_json::Value;

pub use self::about::About;
use crate::recording::Recording;

/// The script files share one scope and run in this order.
const SCRIPT: &str = concat!(
    "'use strict';\n(() => {\n",
    include_str!("script/model.js"),
    include_str!("script/diagram.js"),
    include_str!("script/datagrams.js"),
    include_str!("script/panels.js"),
    include_str!("script/input.js"),
    "})();"
);

/// Renders the page.
pub fn page(recording: &Recording, about: &About) -> String {
    fill_template(
        include_str!("page.html"),
        &[
            ("title", &escape_html(&about.title)),
            ("style", include_str!("page.css").trim_end()),
            (
                "recording",
                &escape_script(&data::to_json(recording, about)),
            ),
            ("script", SCRIPT),
        ],
    )
}

/// Substitutes each `{{name}}` in `template`, without expanding the inserted values.
fn fill_template(template: &str, values: &[(&str, &str)]) -> String {
    let values_len: usize = values.iter().map(|(_, value)| value.len()).sum();
    let mut page = String::with_capacity(template.len() + values_len);

    let mut rest = template;
    while let Some((before, tail)) = rest.split_once("{{")
        && let Some((name, after)) = tail.split_once("}}")
    {
        let (_, value) = values
            .iter()
            .find(|(key, _)| *key == name)
            .expect("every name in the template has a value");
        page.push_str(before);
        page.push_str(value);
        rest = after;
    }
    page + rest
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// Escapes JSON for a `<script>` element. `<` can only occur in strings, where an escape is valid.
fn escape_script(data: &Value) -> String {
    data.to_string().replace('<', "\\u003c")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inserted_values_are_not_expanded() {
        assert_eq!(
            fill_template("a {{x}} b {{y}} c", &[("x", "{{y}}"), ("y", "}}")]),
            "a {{y}} b }} c"
        );
    }

    #[test]
    fn escaped_text_cannot_end_its_element() {
        let data = serde_json::json!({ "text": "</script><!-- \"quoted\" \u{2028}" });
        let escaped = escape_script(&data);
        assert!(!escaped.contains('<'), "{escaped}");
        assert_eq!(serde_json::from_str::<Value>(&escaped).ok(), Some(data));
        assert_eq!(
            escape_html("</title> & \"x\""),
            "&lt;/title&gt; &amp; &quot;x&quot;"
        );
        for part in [SCRIPT, include_str!("page.css")] {
            assert!(
                !part.contains("</"),
                "`</` would end the element that contains the file"
            );
        }
    }

    #[test]
    fn a_page_loads_no_external_resources() {
        let about = About {
            title: "</title><b>".to_owned(),
            seed: None,
            verdict: "clean".to_owned(),
            verdict_text: "clean".to_owned(),
            options: Vec::new(),
            command: String::new(),
        };
        let page = page(
            &Recording::new(crate::recording::RecordingConfig::default(), 1, 0),
            &about,
        );

        for loads in [
            "http://",
            "https://",
            " src=",
            "@import",
            "url(",
            "fetch(",
            "<link",
            "</title><b>",
        ] {
            assert!(!page.contains(loads), "{loads}");
        }
        assert!(!page.contains("{{"));
        assert!(page.contains("default-src 'none'"));
    }
}
