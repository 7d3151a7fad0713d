//! Traces each type once, and finds the result again in a few instructions.

use std::any::{TypeId, type_name};
use std::sync::OnceLock;

use super::Schema;
use super::trace::{Traced, trace_binary};
use crate::service::Message;

/// What tracing has found out about a request, reply, event, key or row type.
pub(crate) struct Known {
    pub(crate) traced: Result<Traced, String>,
    is_lossless: bool,
}

/// Rust has no generic statics, so this is a hash table whose chains only grow.
type Link = OnceLock<Box<Entry>>;

struct Entry {
    id: TypeId,
    known: OnceLock<Known>,
    next: Link,
}

static CHAINS: [Link; 64] = [const { OnceLock::new() }; 64];

impl Known {
    #[inline]
    pub(crate) fn of<T: Message>() -> &'static Self {
        let id = TypeId::of::<T>();
        // Any hash will do, as long as the compiler can compute it.
        let mut link = &CHAINS[type_name::<T>().len() % CHAINS.len()];
        loop {
            let entry = link.get_or_init(|| Entry::new(id));
            if entry.id == id {
                return entry.known.get_or_init(Self::trace::<T>);
            }
            link = &entry.next;
        }
    }

    #[cold]
    fn trace<T: Message>() -> Self {
        Self {
            traced: trace_binary::<T>(false),
            is_lossless: has_lossless_name(type_name::<T>()),
        }
    }

    /// Returns the schema for the encoder to follow, if there is anything to check.
    #[inline]
    pub(crate) fn schema_of<T: Message>() -> Option<&'static Schema> {
        if is_primitive::<T>() {
            return None;
        }
        Some(&Self::of::<T>().traced.as_ref().ok()?.schema)
    }

    /// Whether `T` is made only of standard types that store their whole value.
    #[inline]
    pub(crate) fn is_lossless<T: Message>() -> bool {
        is_primitive::<T>() || Self::of::<T>().is_lossless
    }
}

/// The compiler evaluates this, which saves the lookup for the most common keys and rows.
#[inline(always)]
fn is_primitive<T: 'static>() -> bool {
    let id = TypeId::of::<T>();
    id == TypeId::of::<String>()
        || id == TypeId::of::<Vec<u8>>()
        || id == TypeId::of::<u64>()
        || id == TypeId::of::<u32>()
        || id == TypeId::of::<i64>()
        || id == TypeId::of::<()>()
}

impl Entry {
    #[cold]
    fn new(id: TypeId) -> Box<Self> {
        Box::new(Self {
            id,
            known: OnceLock::new(),
            next: OnceLock::new(),
        })
    }
}

/// A schema can't tell this, because it doesn't show skipped fields or conversions. A wrong `false`
/// only costs time.
fn has_lossless_name(name: &str) -> bool {
    const NAMES: &str = "bool char i8 i16 i32 i64 i128 isize u8 u16 u32 u64 u128 usize \
        alloc::string::String alloc::vec::Vec core::option::Option core::time::Duration uuid::Uuid";

    name.split([' ', ',', ';', '(', ')', '<', '>', '[', ']'])
        .filter(|word| !word.bytes().all(|byte| byte.is_ascii_digit()))
        .all(|word| NAMES.split(' ').any(|known| known == word))
}
