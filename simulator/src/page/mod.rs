//! Renders a recorded run as one HTML page: a space-time diagram with a column for each process and
//! time running downwards.
//!
//! The page is a single file without external resources. It can be opened from disk, attached to a
//! report, and still be read in years. Its address contains the view and the filters
//! (`#t=10ms..20ms&kind=append,vote&from=n1&text=commit`), so a view can be shared as a link.
//!
//! | file | contents |
//! |---|---|
//! | `page.html`, `page.css` | layout and style |
//! | `script/` | drawing, filters and details |
//! | `data.rs` | converts the recording into the JSON that the script reads |
//!
//! The script draws only what is in view, so that runs with many thousands of datagrams stay
//! responsive.

mod about;
mod data;

use serde_json::Value;

pub use self::about::About;
use crate::recording::Recording;

/// The script of the page. Its files share one scope, and run in this order.
const SCRIPT: &str = concat!(
    "'use strict';\n(() => {\n",
    include_str!("script/model.js"),
    include_str!("script/diagram.js"),
    include_str!("script/datagrams.js"),
    include_str!("script/panels.js"),
    include_str!("script/input.js"),
    "})();"
);

/// Returns the page as HTML.
pub fn page(recording: &Recording, about: &About) -> String {
    fill(
        include_str!("page.html"),
        &[
            ("title", &escape_html(&about.title)),
            ("style", include_str!("page.css").trim_end()),
            ("recording", &escape_script(&data::of(recording, about))),
            ("script", SCRIPT),
        ],
    )
}

/// Replaces every `{{name}}` of the template. Inserted values are not searched for further names.
fn fill(template: &str, values: &[(&str, &str)]) -> String {
    let mut page = String::with_capacity(
        template.len() + values.iter().map(|(_, value)| value.len()).sum::<usize>(),
    );
    let mut rest = template;
    while let Some((before, (name, after))) = rest
        .split_once("{{")
        .and_then(|(before, after)| Some((before, after.split_once("}}")?)))
    {
        page.push_str(before);
        let value = values.iter().find(|(known, _)| *known == name);
        page.push_str(value.expect("every name in the template has a value").1);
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

/// Escapes JSON for use inside a script element. `<` occurs only in strings, where JSON allows an
/// escape sequence for it.
fn escape_script(data: &Value) -> String {
    data.to_string().replace('<', "\\u003c")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inserted_values_are_not_expanded() {
        assert_eq!(
            fill("a {{x}} b {{y}} c", &[("x", "{{y}}"), ("y", "}}")]),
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
            draw: Vec::new(),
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
