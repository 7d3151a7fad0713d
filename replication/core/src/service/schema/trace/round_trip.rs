//! Checks that generated values survive their own encoding.
//!
//! A type that fails has a *flaw*, and can't be used from format 2 on. Release 0.1 found only some
//! flaws, so a cluster of format 1 may be running with any of the others, and its nodes must keep
//! starting. Those that 0.1 did find are fatal in every format.

use super::deserializer::SlotDeserializer;
use super::samples::Style;
use super::tracer::{Goal, Tracer};
use crate::panics::catch;
use crate::service::Message;
use crate::service::codec::{Encoding, Fault, Malformed, Misnamed, try_decode_prefix};
use crate::service::schema::Schema;

/// Returns the first flaw of `T`, or fails with a fatal one. `flaw` is one that was found in the
/// types of its tables, which explains a failure better than the panic of such a table would.
pub(super) fn find_flaw<T: Message>(
    tracer: &mut Tracer,
    schema: &Schema,
    mut flaw: Option<String>,
) -> Result<Option<String>, String> {
    let misnamed = Misnamed::default();
    let encoding = Encoding::guarded(Some(schema)).recording(&misnamed);
    for (sample, place) in samples::<T>(tracer, &[Style::Empty, Style::Plain]) {
        flaw = flaw.or_else(|| flaw_in(&sample, &place, encoding));
        if let Some(fatal) = fatal_flaw_in(&sample, &place) {
            return Err(flaw.unwrap_or(fatal));
        }
    }

    Ok(flaw.or_else(|| unread_field(&misnamed)).or_else(|| {
        samples::<T>(tracer, &[Style::Omitted]).find_map(|(sample, place)| {
            flaw_in(&sample, &place, encoding).or_else(|| fatal_flaw_in(&sample, &place))
        })
    }))
}

/// Finds a field that is only written, in a struct with as many fields that are only read.
///
/// It looks like a field that is renamed in one direction, except that no sample could change it.
fn unread_field(misnamed: &Misnamed) -> Option<String> {
    let misnamed = misnamed.borrow();
    let (field, _) = misnamed
        .iter()
        .find(|(_, values)| values.len() == 1 && !values.contains(&Vec::new()))?;
    Some(format!(
        "the field `{field}` is written where another one is read. Replace \
         `#[serde(skip_serializing)]` and `skip_deserializing` with `skip`. If the field only has \
         another name when it is read, add this one as an `alias`"
    ))
}

/// Generates a sample in each style through each slot of `T`, with the slot's name.
pub(super) fn samples<T: Message>(
    tracer: &mut Tracer,
    styles: &[Style],
) -> impl Iterator<Item = (T, String)> {
    let routes = tracer.routes().into_iter();
    let passes = routes.flat_map(|route| styles.iter().map(move |style| (route.clone(), *style)));

    passes
        .filter_map(|((route, slot_name), style)| Some((sample(tracer, &route, style)?, slot_name)))
}

pub(super) fn sample<T: Message>(tracer: &mut Tracer, route: &[usize], style: Style) -> Option<T> {
    tracer.run_passes(route, Goal::Sample(style), |tracer, location| {
        SlotDeserializer::enter(tracer, location, |de| T::deserialize(de))
    })
}

/// Ignores the type's own errors, which the synthetic value may have caused.
fn flaw_in<T: Message>(sample: &T, place: &str, encoding: Encoding<'_>) -> Option<String> {
    let check = || {
        let mut first = match encoding.encode(sample) {
            Ok(bytes) => bytes,
            Err(error) if matches!(error.fault(), Fault::Custom(_)) => return None,
            Err(error) => return Some(error.to_string()),
        };
        let (copy, _) = try_decode_prefix::<T>(&first).ok()?;
        let mut second = Encoding::VERBATIM.encode(&copy).ok()?;

        // The order of a `HashMap` changes with each copy.
        first.sort_unstable();
        second.sort_unstable();
        (first != second).then(|| {
            format!(
                "a value with {place} changes when it is written and read back. Make its \
                 `Serialize` and `Deserialize` agree, along with any `#[serde(serialize_with)]`, \
                 `deserialize_with`, `from` and `into`"
            )
        })
    };
    catch(check).ok()?
}

fn fatal_flaw_in<T: Message>(sample: &T, place: &str) -> Option<String> {
    let check = || {
        let bytes = match Encoding::VERBATIM.encode(sample) {
            Ok(bytes) => bytes,
            Err(error) if *error.fault() == Fault::UnknownLength => return Some(error.to_string()),
            Err(_) => return None,
        };
        match try_decode_prefix::<T>(&bytes) {
            Ok((_, [])) | Err(Malformed::Refused) => None,
            Ok((_, rest)) => Some(format!("{} bytes are left over", rest.len())),
            Err(error) => Some(error.to_string()),
        }
    };

    match catch(check) {
        Ok(fault) => Some(format!(
            "a value with {place} cannot be read back after it was written ({}). Make its \
             `Serialize` write exactly what its `Deserialize` reads",
            fault?
        )),
        Err(panic) => Some(format!(
            "a generated value with {place} panics when it is written and read back ({panic}). A \
             type must be able to serialize every value that it deserializes; make it reject this \
             one with an error"
        )),
    }
}
