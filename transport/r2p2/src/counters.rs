//! The macro that declares counters together with their names.

/// Declares a struct of public `u64` counters or gauges. Its method `iter` returns their names and
/// values in the order of declaration, and `describe` returns their names and documentation.
///
/// ```
/// r2p2::counters! {
///     /// What a kettle counts.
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
/// A counter that is not a single number follows the struct's name in braces. Its type has an
/// `iter` too, whose items come last.
///
/// Metrics are derived from these names. If a name has the form `<things>_<verb>_<reason>` with the
/// verb `refused`, `dropped`, `ignored`, `suspected` or `transferred`, the reason becomes a label.
#[macro_export]
macro_rules! counters {
    (
        $(#[$about:meta])*
        $vis:vis struct $Counters:ident $({ $($(#[doc = $more_doc:literal])* $more:ident: $More:ty,)* })?;
        $($(#[doc = $doc:literal])* $name:ident,)*
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        $vis struct $Counters {
            $($(#[doc = $doc])* $vis $name: u64,)*
            $($($(#[doc = $more_doc])* #[doc(hidden)] $vis $more: $More,)*)?
        }

        impl $Counters {
            /// Returns every counter with its name, in a fixed order.
            $vis fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($name), self.$name),)*].into_iter()$($(.chain(self.$more.iter()))*)?
            }

            /// Returns the name and the documentation of every counter, in the order of `iter`. The
            /// lines of the documentation are joined. Each begins with a space.
            $vis fn describe() -> impl Iterator<Item = (&'static str, &'static str)> {
                [$((stringify!($name), concat!($($doc),*)),)*]
                    .into_iter()
                    $($(.chain(<$More>::default().iter().map(|(name, _)| (name, concat!($($more_doc),*)))))*)?
            }
        }
    };
}
