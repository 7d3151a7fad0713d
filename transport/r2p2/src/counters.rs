/// Declares a struct of `u64` counters or gauges, with `iter` and `describe` methods that list them
/// in declaration order.
///
/// ```
/// r2p2::counters! {
///     /// Kettle statistics.
///     pub struct KettleCounters;
///
///     /// Times it was switched on.
///     switched_on,
///     /// Times it had no water.
///     empty,
/// }
/// let counters = KettleCounters { empty: 2, ..KettleCounters::default() };
/// assert!(counters.iter().eq([("switched_on", 0), ("empty", 2)]));
/// assert_eq!(KettleCounters::describe().last(), Some(("empty", " Times it had no water.")));
/// ```
///
/// Compound counters go in braces after the struct's name. Their types need an `iter` method too,
/// and their items are listed last.
///
/// Declaring `struct Name: AddAssign;` also implements field-wise `+=`. It can't be combined with
/// compound counters.
///
/// The names become metric names. In `<things>_<verb>_<reason>`, the reason becomes a label if the
/// verb is `refused`, `dropped`, `ignored`, `suspected` or `transferred`.
#[macro_export]
macro_rules! counters {
    (
        $(#[$about:meta])*
        $vis:vis struct $Counters:ident: AddAssign;
        $($(#[doc = $doc:literal])* $name:ident,)*
    ) => {
        $crate::counters! {
            $(#[$about])*
            $vis struct $Counters;
            $($(#[doc = $doc])* $name,)*
        }

        impl ::std::ops::AddAssign for $Counters {
            fn add_assign(&mut self, other: Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
    (
        $(#[$about:meta])*
        $vis:vis struct $Counters:ident $({
            $($(#[doc = $more_doc:literal])* $more:ident: $More:ty,)*
        })?;
        $($(#[doc = $doc:literal])* $name:ident,)*
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        $vis struct $Counters {
            $($(#[doc = $doc])* $vis $name: u64,)*
            $($($(#[doc = $more_doc])* #[doc(hidden)] $vis $more: $More,)*)?
        }

        impl $Counters {
            /// Returns each counter's name and value, in a fixed order.
            $vis fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($name), self.$name),)*].into_iter()$($(.chain(self.$more.iter()))*)?
            }

            /// Returns each counter's name and documentation, in the order of `iter`. Doc lines are
            /// concatenated, each with its leading space.
            $vis fn describe() -> impl Iterator<Item = (&'static str, &'static str)> {
                [$((stringify!($name), concat!($($doc),*)),)*]
                    .into_iter()
                    $($(.chain(
                        <$More>::default().iter().map(|(name, _)| (name, concat!($($more_doc),*)))
                    ))*)?
            }
        }
    };
}
