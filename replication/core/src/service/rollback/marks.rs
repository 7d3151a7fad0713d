//! The functions that `#[hovercraft::service]` calls wherever a method may change a plain field.
//!
//! A call that fails without any such *mark* needs no rebuild. The attribute doesn't know a field's
//! type, so rustc decides: it prefers the inherent methods of [`Field`], which exist for the types
//! that we know, and falls back on those of [`Unknown`].

use std::any::Any;
use std::borrow::Borrow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::marker::PhantomData;
use std::ops::Deref;

use super::Image;
use crate::service::table::{ByteTable, MigratingTable, Table};
use crate::service::{Alarms, Message};

/// Saving an entry of this size costs about as much as the rest of a write, so it's always worth
/// it.
const FREE_BYTES: usize = 256;

const IS_TOUCHED: u8 = 1;
const IS_SAVING: u8 = 2;
const HAS_SAVED: u8 = 4;

/// Puts one value back into the service, and returns whether it could.
type Restore = Box<dyn FnOnce(&mut dyn Any) -> bool>;

thread_local! {
    static FLAGS: Cell<u8> = const { Cell::new(0) };
    static SAVED: RefCell<Saved> = const { RefCell::new(Saved::NOTHING) };
}

struct Saved {
    values: Vec<Restore>,
    /// The size of those above [`FREE_BYTES`].
    large_bytes: usize,
}

impl Saved {
    const NOTHING: Self = Self {
        values: Vec::new(),
        large_bytes: 0,
    };
}

/// What a call may have done to the plain fields. The caller must consume it.
#[must_use]
pub(super) struct Marks(u8);

impl Marks {
    /// With `is_saving`, the call keeps the old value of whatever it can, instead of touching it.
    #[inline]
    pub(super) fn begin(is_saving: bool) {
        FLAGS.set(if is_saving { IS_SAVING } else { 0 });
    }

    #[inline]
    pub(super) fn end() -> Self {
        Self(FLAGS.replace(0))
    }

    #[inline]
    pub(super) fn has_changed(&self) -> bool {
        self.0 & (IS_TOUCHED | HAS_SAVED) != 0
    }

    /// Drops the saved values, and returns the size of the large ones.
    #[inline]
    pub(super) fn discard(self) -> usize {
        if self.0 & HAS_SAVED == 0 {
            return 0;
        }
        SAVED.replace(Saved::NOTHING).large_bytes
    }

    /// Puts the saved values back, and returns whether that has undone all changes.
    #[inline]
    pub(super) fn undo(self, service: &mut dyn Any) -> bool {
        let is_untouched = self.0 & IS_TOUCHED == 0;
        if self.0 & HAS_SAVED == 0 {
            return is_untouched;
        }
        let values = SAVED.replace(Saved::NOTHING).values;
        is_untouched && values.into_iter().rev().all(|restore| restore(service))
    }
}

/// Records a change that only a rebuild can undo.
#[inline]
pub fn touch() {
    FLAGS.set(FLAGS.get() | IS_TOUCHED);
}

/// Returns whether the caller must save the value that is about to change.
#[inline]
fn saves_or_touches() -> bool {
    // After a touch, a failure needs a rebuild anyway.
    let saves = FLAGS.get() & (IS_SAVING | IS_TOUCHED) == IS_SAVING;
    if !saves {
        touch();
    }
    saves
}

/// Remembers how to `restore` the `field` that `find` selects in the service.
fn save<S: Any, T: 'static>(
    field: &T,
    find: fn(&mut S) -> &mut T,
    bytes: usize,
    restore: impl FnOnce(&mut T) -> bool + 'static,
) {
    let address = std::ptr::from_ref(field);
    let restore = move |service: &mut dyn Any| {
        // A helper may have run on a temporary value, or on a service inside the real one.
        let field = service.downcast_mut().map(find);
        field.is_some_and(|field| std::ptr::eq(field, address) && restore(field))
    };

    FLAGS.set(FLAGS.get() | HAS_SAVED);
    SAVED.with_borrow_mut(|saved| {
        saved.values.push(Box::new(restore));
        saved.large_bytes += if bytes > FREE_BYTES { bytes } else { 0 };
    });
}

/// A field of the service that has the type `T`.
#[derive(Debug)]
pub struct Field<T: ?Sized>(PhantomData<T>);

impl<T: ?Sized> Field<T> {
    /// Names the field's type without borrowing it.
    #[inline(always)]
    pub fn of<S>(_: fn(&S) -> &T) -> Self {
        Self(PhantomData)
    }

    /// Adds the type of a key, so that one we can't use also falls back on [`Unknown`].
    #[inline(always)]
    pub fn with_key<K: ?Sized>(self, _: &K) -> Keyed<T, K> {
        Keyed(PhantomData, PhantomData)
    }
}

/// A field of type `T`, one of whose methods is called with a `K`.
#[derive(Debug)]
pub struct Keyed<T: ?Sized, K: ?Sized>(PhantomData<T>, PhantomData<K>);

/// The marks for a type about which we know nothing.
pub trait Unknown<T: ?Sized>: Sized {
    /// Precedes a call of the field's `method`.
    #[inline(always)]
    fn call(self, method: &str) {
        let _ = method;
        touch();
    }

    /// Precedes an assignment to the field.
    #[inline(always)]
    fn assign<S>(self, _: &T, _: fn(&mut S) -> &mut T) {
        touch();
    }

    /// Precedes `entry` or `insert`.
    #[inline(always)]
    fn change_owned<S, K: ?Sized>(self, _: &T, _: &K, _: fn(&mut S) -> &mut T) {
        touch();
    }

    /// Precedes `get_mut` or `remove`.
    #[inline(always)]
    fn change_borrowed<S, K: ?Sized>(self, _: &T, _: &K, _: fn(&mut S) -> &mut T) {
        touch();
    }
}

impl<T: ?Sized, K: ?Sized> Unknown<T> for Keyed<T, K> {}

impl<T: ?Sized> Unknown<T> for Field<T> {}

/// A type whose methods we know.
pub trait Known {
    /// Whether `method` changes nothing, or only the rows of tables.
    fn keeps_fields(method: &str) -> bool;
}

impl<T: Known> Field<T> {
    /// See [`Unknown::call`].
    #[inline(always)]
    pub fn call(self, method: &str) {
        if !T::keeps_fields(method) {
            touch();
        }
    }
}

impl<T: Copy + 'static> Field<T> {
    /// See [`Unknown::assign`].
    #[inline(always)]
    pub fn assign<S: Any>(self, field: &T, find: fn(&mut S) -> &mut T) {
        if saves_or_touches() {
            let old = *field;
            save(field, find, size_of::<T>(), move |field| {
                *field = old;
                true
            });
        }
    }
}

impl<K: Ord + Clone + 'static, V: Message> Keyed<BTreeMap<K, V>, K> {
    /// See [`Unknown::change_owned`].
    #[inline(always)]
    pub fn change_owned<S: Any>(
        self,
        map: &BTreeMap<K, V>,
        key: &K,
        find: fn(&mut S) -> &mut BTreeMap<K, V>,
    ) {
        if saves_or_touches() {
            match map.get_key_value(key) {
                Some((key, value)) => save_entry(map, key, Some(value), find),
                None => save_entry(map, key, None, find),
            }
        }
    }
}

impl<K, V: Message, Q: Deref<Target: Ord>> Keyed<BTreeMap<K, V>, Q>
where
    K: Borrow<Q::Target> + Ord + Clone + 'static,
{
    /// See [`Unknown::change_borrowed`].
    #[inline(always)]
    pub fn change_borrowed<S: Any>(
        self,
        map: &BTreeMap<K, V>,
        key: &Q,
        find: fn(&mut S) -> &mut BTreeMap<K, V>,
    ) {
        if saves_or_touches()
            && let Some((key, value)) = map.get_key_value(&**key)
        {
            save_entry(map, key, Some(value), find);
        }
    }
}

#[inline(never)]
fn save_entry<S: Any, K: Ord + Clone + 'static, V: Message>(
    map: &BTreeMap<K, V>,
    key: &K,
    value: Option<&V>,
    find: fn(&mut S) -> &mut BTreeMap<K, V>,
) {
    let Ok(old) = value.map(Image::of).transpose() else {
        return touch();
    };
    let key = key.clone();
    save(map, find, old.as_ref().map_or(0, Image::cost), move |map| {
        match old.map(|old| old.decode()) {
            Some(Ok(value)) => _ = map.insert(key, value),
            Some(Err(_)) => return false,
            None => _ = map.remove(&key),
        }
        true
    });
}

macro_rules! known {
    ($([$($generics:tt)*] $ty:ty),* => $methods:tt) => {
        $(#[doc(hidden)] impl<$($generics)*> Known for $ty {
            #[inline(always)]
            fn keeps_fields(method: &str) -> bool {
                known!(@is method, $methods)
            }
        })*
    };
    (@is $method:ident, [$($name:literal)*]) => { matches!($method, $($name)|*) };
}

known!([K, V] BTreeMap<K, V> => [
    "clone" "contains_key" "first_key_value" "get" "get_key_value" "is_empty" "iter" "keys"
    "last_key_value" "len" "range" "values"
]);
known!([T] BTreeSet<T> => [
    "clone" "contains" "first" "get" "is_empty" "is_subset" "iter" "last" "len" "range"
]);
known!([T] Vec<T> => [
    "as_slice" "binary_search" "binary_search_by" "binary_search_by_key" "clone" "contains" "first"
    "get" "is_empty" "iter" "last" "len" "partition_point" "to_vec"
]);
known!([T] VecDeque<T> => ["back" "clone" "contains" "front" "get" "is_empty" "iter" "len"]);
known!([T] Option<T> => [
    "as_deref" "as_ref" "clone" "expect" "filter" "is_none" "is_none_or" "is_some" "is_some_and"
    "map" "map_or" "ok_or" "ok_or_else" "unwrap" "unwrap_or" "unwrap_or_default"
]);
known!([] String => [
    "as_str" "clone" "contains" "is_empty" "len" "starts_with" "to_owned" "to_string"
]);
known!(
    [] u8, [] u16, [] u32, [] u64, [] u128, [] usize, [] i8, [] i16, [] i32, [] i64, [] i128 => [
    "abs_diff" "checked_add" "checked_div" "checked_mul" "checked_sub" "into" "max" "min"
    "saturating_add" "saturating_mul" "saturating_sub" "to_string" "wrapping_add"
]);
known!([K, V] Table<K, V>, [K, Old, New] MigratingTable<K, Old, New> => [
    "contains" "delete" "get" "is_empty" "iter" "len" "prefetch" "put" "range" "size" "with_prefix"
]);
known!([K] Alarms<K> => ["cancel" "get" "is_due" "is_empty" "len" "set" "take_due"]);
known!([] ByteTable => [
    "delete" "get" "get_pinned" "is_empty" "iter" "len" "prefetch" "put" "range" "set" "size"
    "with_prefix"
]);
