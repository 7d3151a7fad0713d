//! Turns lines into requests.

use std::{fmt, slice};

use bytes::Bytes;
use hovercraft_core::Class;
use serde_json::value::RawValue;

use super::lines::{HOW_TO_CONVERT, Line, Lines, Place};
use crate::any_app::Codec;
use crate::basic::call::SIZE_MAX;
use crate::methods::JsonMethod;
use crate::output::Failure;

/// Bytes of a request that are left for its idempotency key.
const KEY_SPACE: usize = 64;

/// Bounds the memory for lines that are much longer than their encoding.
const TEXT_PER_ENCODED_BYTE_MAX: usize = 32;

/// Consecutive lines that are sent as one request.
pub(super) struct Batch {
    pub(super) request: Bytes,
    pub(super) lines: usize,
    pub(super) first_number: u64,
    pub(super) end: Place,
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lines {
            1 => write!(f, "line {}", self.first_number),
            _ => write!(f, "lines {} to {}", self.first_number, self.end.number),
        }
    }
}

/// The meaning of a line.
enum Form<'a> {
    Request,
    Arguments(&'a JsonMethod),
    Item {
        method: &'a JsonMethod,
        before: String,
        after: &'static str,
    },
}

pub(super) struct Batcher<'a> {
    codec: &'a Codec,
    form: Form<'a>,
    encoded_max: usize,
    /// How many bytes of lines are expected to fill a request, judging by the previous one.
    /// Measuring each line instead would mean encoding it twice.
    text_max: usize,
}

impl<'a> Batcher<'a> {
    /// Without a `method`, each line is a whole request.
    pub(super) fn new(
        codec: &'a Codec,
        method: Option<&'a JsonMethod>,
        request_max: usize,
    ) -> Self {
        let form = method.map_or(Form::Request, |method| match method.around_list() {
            Some((before, after)) => Form::Item {
                method,
                before,
                after,
            },
            None => Form::Arguments(method),
        });
        let encoded_max = request_max.saturating_sub(KEY_SPACE);
        Self {
            codec,
            form,
            encoded_max,
            text_max: encoded_max,
        }
    }

    /// Returns the batch after the next `skip` lines, without consuming any.
    pub(super) fn next(
        &mut self,
        lines: &mut Lines,
        skip: usize,
    ) -> Result<Option<Batch>, Failure> {
        if !matches!(self.form, Form::Item { .. }) {
            return self.encode(lines.peek_many(skip, 1)?);
        }

        loop {
            let (mut count, mut text_len) = (0, 0);
            while let Some(line) = lines.peek(skip + count)?
                && (count == 0 || text_len + line.text.len() <= self.text_max)
            {
                count += 1;
                text_len += line.text.len();
            }
            let Some(batch) = self.encode(lines.peek_many(skip, count)?)? else {
                return Ok(None);
            };

            // Aim a little low, so that few batches have to be encoded again.
            let text_per_byte = text_len as f64 / batch.request.len() as f64;
            let text_per_byte = text_per_byte.min(TEXT_PER_ENCODED_BYTE_MAX as f64);
            self.text_max = (0.97 * text_per_byte * self.encoded_max as f64) as usize;
            // The client reports a single line that is too large.
            if batch.request.len() <= self.encoded_max || count == 1 {
                return Ok(Some(batch));
            }
        }
    }

    /// Makes later batches smaller than `refused`, for a cluster whose limit is below ours.
    pub(super) fn shrink(&mut self, refused: &Batch) {
        self.encoded_max = refused.request.len() / 2;
    }

    /// Returns `None` if there are no `lines`.
    pub(super) fn encode(&self, lines: &[Line]) -> Result<Option<Batch>, Failure> {
        let (Some(first), Some(last)) = (lines.first(), lines.last()) else {
            return Ok(None);
        };
        let request = self.request(lines).map_err(|why| self.blame(lines, why))?;
        Ok(Some(Batch {
            request,
            lines: lines.len(),
            first_number: first.end.number,
            end: last.end,
        }))
    }

    fn request(&self, lines: &[Line]) -> Result<Bytes, String> {
        let parse = |text: &[u8]| self.codec.parse(text, SIZE_MAX);
        let first = &lines[0].text;
        match &self.form {
            Form::Request => {
                let request = parse(first.as_bytes()).map_err(|why| why.to_string())?;
                match (self.codec.class)(&request) {
                    Class::Write => Ok(request),
                    Class::Read => Err("the request is a read".to_owned()),
                }
            }
            Form::Arguments(method) => {
                check_json(first)?;
                parse(&method.request(first.as_bytes())?).map_err(|why| method.explain(why))
            }
            Form::Item {
                method,
                before,
                after,
            } => {
                let mut text = before.clone();
                for line in lines {
                    // Otherwise the line `1,2` would pass as two items.
                    check_json(&line.text)?;
                    text.push_str(&line.text);
                    text.push(',');
                }
                text.pop();
                text.push_str(after);
                parse(text.as_bytes()).map_err(|why| method.explain_item(why))
            }
        }
    }

    /// Finds the line that makes `lines` invalid.
    fn blame(&self, lines: &[Line], why: String) -> Failure {
        let try_alone = |line| Some((line, self.request(slice::from_ref(line)).err()?));
        let Some((line, why)) = lines.iter().find_map(try_alone) else {
            let (first, last) = (lines[0].end.number, lines[lines.len() - 1].end.number);
            return Failure::new(format!(
                "lines {first} to {last} are invalid together: {why}"
            ))
            .todo("Correct them, and run the command again.");
        };

        // The parser has seen only this line.
        let why = why.replace(" at line 1 column ", " at column ");
        let failure = Failure::new(format!("line {}: {why}", line.end.number));
        let may_be_other_format =
            line.text.trim_start().starts_with('[') || check_json(&line.text).is_err();
        if line.end.prefix.lines == 1 && may_be_other_format {
            failure.todo(HOW_TO_CONVERT)
        } else {
            failure.todo("Correct the line, and run the command again.")
        }
    }
}

fn check_json(text: &str) -> Result<(), String> {
    // Unlike `from_str`, this isn't generic, so it's optimized although this crate isn't.
    match RawValue::from_string(text.to_owned()) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("invalid JSON: {error}")),
    }
}
