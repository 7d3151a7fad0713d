//! Formats the fields of a log line, escaping each exactly once.
//!
//! Any message or field may contain a client's text, also in a service's own `tracing` calls. The
//! default formatter lets newlines through, so a client could forge whole lines.

use std::error::Error;
use std::{fmt, iter};

use hovercraft_config::text::escape;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};

pub(super) struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'a>, fields: R) -> fmt::Result {
        let is_empty = true;
        let mut visitor = Escaping(DefaultVisitor::new(writer, is_empty));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct Escaping<'a>(DefaultVisitor<'a>);

impl Visit for Escaping<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.record_debug(
            field,
            &format_args!("{}", escape(format_args!("{value:?}"))),
        );
    }

    /// A string's `Debug` form has escapes of its own, which would be escaped again.
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            return self.record_debug(field, &format_args!("{value}"));
        }
        let value = escape(value).to_string().replace('"', "\\\"");
        self.0.record_debug(field, &format_args!("\"{value}\""));
    }

    fn record_error(&mut self, field: &Field, error: &(dyn Error + 'static)) {
        let chain = iter::successors(Some(error), |&error| error.source());
        let chain: Vec<_> = chain.map(ToString::to_string).collect();
        self.record_debug(field, &format_args!("{}", chain.join(": ")));
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use super::*;

    fn logged(log: impl FnOnce()) -> String {
        let (reader, writer) = io::pipe().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(EscapedFields)
            .with_writer(Arc::new(writer))
            .with_ansi(false)
            .without_time()
            .with_level(false)
            .with_target(false)
            .finish();
        tracing::subscriber::with_default(subscriber, log);
        io::read_to_string(reader).unwrap()
    }

    #[test]
    fn messages_fields_and_spans_are_escaped_once() {
        let text = "é\n\\n\x1b\"";
        let error = io::Error::other(text);
        let line = logged(|| {
            let _span = tracing::error_span!("call", item = %text).entered();
            let error: &(dyn Error + 'static) = &error;
            tracing::error!(string = text, display = %text, error, count = 3, "no {text}");
        });

        let shown = r"é\n\\n\u{1b}";
        let expected = format!(
            "call{{item={shown}\"}}: no {shown}\" string=\"{shown}\\\"\" display={shown}\" \
             error={shown}\" count=3\n"
        );
        assert_eq!(line, expected);
    }
}
