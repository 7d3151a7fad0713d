//! Descriptions of a service's methods, used by nodes and tools.

use super::Class;
use super::schema::Schema;
use super::typed::Service;
use super::version::Schemas;

/// A method of a service that uses `#[hovercraft::service]`, which generates this description.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Method {
    /// The name in the source code, such as `place_order`.
    pub name: &'static str,
    /// The names that it had before, which clients may still use.
    pub former_names: &'static [&'static str],
    /// The doc comment, with the space that follows each `///`.
    pub doc: &'static str,
    /// Whether it is a read or a write.
    pub class: Class,
    /// The original form, followed by one for each version that added arguments. The reply's
    /// variant has the same name as the first.
    pub forms: &'static [Form],
}

/// A variant of the request, with the arguments that a [`Method`] had in one version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Form {
    /// The variant's name for serde, such as `PlaceOrderV2`.
    pub variant: &'static str,
    /// The variant's position in the request.
    pub index: usize,
    /// The names of the variant's fields. Without any, it is a unit variant.
    pub arguments: &'static [&'static str],
}

/// Tells which method an encoded request calls, and whether an encoded reply is an error.
///
/// If a service implements the trait by hand, each variant of its request counts as a method. The
/// default is for requests without variants, and has one method called `request`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MethodTable {
    names: Vec<String>,
    /// Maps a request's variant to an index into `names`. Empty if there are no variants.
    methods: Vec<usize>,
    results: Results,
}

/// Where a reply has a `Result`.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Results {
    Nowhere,
    AtRoot,
    /// For each variant, whether it contains one.
    InVariants(Vec<bool>),
}

/// How postcard encodes the variant `Err`.
const ERR: u8 = 1;

impl Default for MethodTable {
    fn default() -> Self {
        Self {
            names: vec!["request".to_owned()],
            methods: Vec::new(),
            results: Results::Nowhere,
        }
    }
}

impl MethodTable {
    /// The name under which nodes count requests that call no known method.
    pub const UNKNOWN: &str = "(unknown)";

    /// Describes a byte-level service whose requests start with one of these bytes, which must be
    /// below 128. Without any, this is the default.
    pub fn by_first_byte(operations: &[(u8, &str)]) -> Self {
        let mut table = Self::default();
        let Some(last) = operations.iter().map(|(byte, _)| *byte).max() else {
            return table;
        };

        table.names = vec![Self::UNKNOWN.to_owned()];
        table.methods = vec![0; usize::from(last) + 1];
        for &(byte, name) in operations {
            table.methods[usize::from(byte)] = table.names.len();
            table.names.push(name.to_owned());
        }
        table
    }

    /// Describes the methods of `S`.
    pub fn of<S: Service>() -> Self {
        // No node starts with such a service, and the error is reported there.
        let Ok(schemas) = Schemas::of::<S>() else {
            return Self::default();
        };

        let mut table = Self {
            results: Results::of(schemas.reply()),
            ..Self::default()
        };
        let variants = schemas.request().variants(Schema::ROOT);
        if !S::METHODS.is_empty() {
            table.names = S::METHODS.iter().map(|it| it.name.to_owned()).collect();
            table.methods = vec![0; variants.len()];
            for (index, method) in S::METHODS.iter().enumerate() {
                for form in method.forms {
                    table.methods[form.index] = index;
                }
            }
        } else if !variants.is_empty() {
            let names = variants.iter().map(|it| it.names.first().to_owned());
            table.names = names.collect();
            table.methods = (0..variants.len()).collect();
        }
        table
    }

    /// Returns the names of all methods. There is at least one.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the index of the method that `request` calls, or `None` if there is no such method.
    #[inline]
    pub fn method_of(&self, request: &[u8]) -> Option<usize> {
        if self.methods.is_empty() {
            return Some(0);
        }
        self.methods.get(split_variant(request)?.0).copied()
    }

    /// Returns whether the method has returned `Err` in `reply`.
    #[inline]
    pub fn is_error(&self, reply: &[u8]) -> bool {
        match &self.results {
            Results::Nowhere => false,
            Results::AtRoot => reply.first() == Some(&ERR),
            Results::InVariants(has_result) => split_variant(reply).is_some_and(|(index, rest)| {
                rest.first() == Some(&ERR) && has_result.get(index) == Some(&true)
            }),
        }
    }
}

impl Results {
    fn of(reply: &Schema) -> Self {
        let is_result = |id| reply.as_result(id).is_some();
        if is_result(Schema::ROOT) {
            return Self::AtRoot;
        }

        let variants = reply.variants(Schema::ROOT).iter();
        let has_result: Vec<_> = variants.map(|it| it.shape.is_some_and(is_result)).collect();
        if has_result.contains(&true) {
            Self::InVariants(has_result)
        } else {
            Self::Nowhere
        }
    }
}

/// Splits an encoded enum into its variant's index and contents.
#[inline]
fn split_variant(bytes: &[u8]) -> Option<(usize, &[u8])> {
    match bytes.split_first()? {
        (&index, rest) if index < 0x80 => Some((index.into(), rest)),
        _ => {
            let (index, rest) = postcard::take_from_bytes::<u32>(bytes).ok()?;
            Some((index as usize, rest))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::service::{Message, encode};

    #[derive(Serialize, Deserialize)]
    enum Health {
        Ok(u8),
        Err(u8),
    }

    #[derive(Serialize, Deserialize)]
    enum Reply {
        Check(Health),
        Take(Result<u8, ()>),
    }

    fn is_error<R: Message>(reply: &R) -> bool {
        let table = MethodTable {
            results: Results::of(&Schema::of::<R>().expect("postcard can encode the reply")),
            ..MethodTable::default()
        };
        table.is_error(&encode(reply))
    }

    #[test]
    fn the_err_of_a_result_is_an_error() {
        assert!(is_error(&Err::<u8, u8>(1)));
        assert!(!is_error(&Ok::<u8, u8>(1)));
        assert!(is_error(&Reply::Take(Err(()))));
        assert!(!is_error(&Reply::Take(Ok(1))));
    }

    #[test]
    fn a_users_own_enum_with_ok_and_err_is_not_an_error() {
        assert!(!is_error(&Health::Err(1)));
        assert!(!is_error(&Reply::Check(Health::Err(1))));
    }
}
