//! The ordinary Rust that a `#[hovercraft::service]` block accepts.

use std::borrow::Cow;
use std::ffi::{CStr, OsStr};
use std::path::{Path, PathBuf};

use hovercraft::service::{Interface, encode};
use hovercraft::testing::Harness;
use hovercraft::{CallError, Service};
use serde::{Deserialize, Serialize};

/// Declares states without data.
macro_rules! states {
    ($($name:ident),*) => {
        $(
            #[derive(Default, serde::Serialize, serde::Deserialize)]
            pub(crate) struct $name {}
        )*
    };
}

mod plain {
    states!(Scale);

    #[hovercraft::service]
    impl Scale {
        const VERSION: u32 = 2;

        pub fn weigh(&self, item: String, #[since(2)] tare: u8) -> usize {
            item.len() - usize::from(tare)
        }
    }
}

#[test]
fn conditions_apply_before_the_requests_are_numbered() -> Result<(), CallError> {
    states!(Scale);

    #[hovercraft::service]
    impl Scale {
        #[cfg(not(test))]
        type Event = Missing;

        #[cfg(test)]
        const VERSION: u32 = 2;

        #[cfg_attr(test, cfg(loom))]
        pub fn calibrate(&self) {}

        #[cfg(not(test))]
        pub fn measure(&self) -> Missing {}

        #[cfg(test)]
        #[cfg_attr(test, was(weigh), doc = "Weighs.")]
        #[cfg_attr(loom, since(2))]
        pub fn measure(
            &self,
            #[cfg(loom)] trace: Missing,
            #[cfg(test)] item: &str,
            #[cfg_attr(test, cfg_attr(not(loom), since(2)))] tare: u8,
            _: &hovercraft::QueryContext,
            #[cfg(loom)] after_the_context: u8,
        ) -> usize {
            item.len() - usize::from(tare)
        }

        #[cfg(loom)]
        #[prefetch(calibrate)]
        fn warm_up(&self) {}
    }

    assert_eq!(Scale::client_hello(), plain::Scale::client_hello());
    assert_eq!(Scale::METHODS[0].doc, "Weighs.\n");
    let mut scale = ScaleClient::from(Harness::new(Scale::default));
    assert_eq!(scale.measure("bolt", 1)?, 3);
    Ok(())
}

#[test]
fn an_argument_can_borrow_whatever_has_an_owned_form() -> Result<(), CallError> {
    states!(Files);
    type Text = str;

    #[hovercraft::service]
    impl Files {
        pub fn join(&mut self, directory: &Path, name: &OsStr) -> PathBuf {
            directory.join(name)
        }

        #[expect(unused_parens)]
        pub fn count(&self, a: &CStr, b: (&(Text)), c: &[u8], d: &[u8; 2]) -> [usize; 4] {
            [a.count_bytes(), b.len(), c.len(), d.len()]
        }

        #[expect(unused_qualifications, clippy::needless_lifetimes)]
        pub fn shout<'a>(&self, text: &'a std::primitive::str) -> Cow<'static, str> {
            text.to_uppercase().into()
        }
    }

    let mut files = FilesClient::from(Harness::new(Files::default));
    let joined = files.join(Path::new("/srv"), OsStr::new("a"))?;
    assert_eq!(joined, Path::new("/srv/a"));
    assert_eq!(files.count(c"abcd", "abc", &[1], &[1, 2])?, [4, 3, 1, 2]);
    assert_eq!(files.shout("hi")?, "HI");
    assert_eq!(encode(&FilesRequest::shout("hi"))[..], *b"\x02\x02hi");
    Ok(())
}

#[test]
fn arguments_can_have_the_names_of_the_contexts() -> Result<(), CallError> {
    states!(Chat);

    #[derive(Clone, Serialize, Deserialize)]
    struct Context(u64);

    #[derive(Clone, Serialize, Deserialize)]
    struct QueryContext(u64);

    #[hovercraft::service]
    impl Chat {
        pub fn read(&self, query: &QueryContext, context: &Context) -> u64 {
            query.0 + context.0
        }

        pub fn write(&mut self, context: &Context) -> u64 {
            context.0
        }

        pub fn both(&mut self, own: &Context, ours: &mut hovercraft::Context<'_>) -> u64 {
            own.0 + u64::from(ours.version())
        }

        pub fn take(&self, query: QueryContext) -> u64 {
            query.0
        }
    }

    let mut chat = ChatClient::from(Harness::new(Chat::default));
    assert_eq!(chat.read(&QueryContext(1), &Context(2))?, 3);
    assert_eq!(chat.write(&Context(4))?, 4);
    assert_eq!(chat.both(&Context(4))?, 5);
    assert_eq!(chat.take(QueryContext(6))?, 6);
    Ok(())
}

#[test]
fn a_write_can_borrow_its_context_immutably() -> Result<(), CallError> {
    use hovercraft::{Context, QueryContext};
    states!(Clock);

    #[hovercraft::service]
    impl Clock {
        pub fn shared(&mut self, context: &Context<'_>) -> u32 {
            context.version()
        }

        #[expect(elided_lifetimes_in_paths)]
        pub fn elided(&mut self, context: &Context) -> u32 {
            context.version()
        }

        pub fn read_only(&mut self, context: &QueryContext) -> u32 {
            context.version()
        }
    }

    let mut clock = ClockClient::from(Harness::new(Clock::default));
    let versions = [clock.shared()?, clock.elided()?, clock.read_only()?];
    assert_eq!(versions, [1; 3]);
    Ok(())
}

#[test]
fn any_part_of_a_method_can_come_from_macro_rules() -> Result<(), CallError> {
    macro_rules! service {
        (
            $state:ty, $(#[$meta:meta])* $vis:vis fn $name:ident(
                $pattern:pat, $argument:ident: $borrowed:ty, $unsized:ty, $context:ty
            ) $body:block
            $item:item
        ) => {
            #[hovercraft::service]
            impl $state {
                $(#[$meta])*
                $vis fn $name(
                    &mut self,
                    $pattern: u8,
                    $argument: $borrowed,
                    _own: &$unsized,
                    _: $context,
                ) -> usize $body

                #[prefetch($name)]
                fn warm_up(&self, $argument: $borrowed) {
                    assert_eq!($argument, "bolt");
                }

                $item
            }
        };
    }

    states!(Tally);
    service! {
        Tally,
        /// Counts.
        #[cfg(test)]
        #[was(tally)]
        pub fn count(extra, item: &str, [u8], &mut hovercraft::Context<'_>) {
            item.len() + usize::from(extra)
        }
        pub fn one(&self) -> u8 { 1 }
    }

    let mut tally = TallyClient::from(Harness::new(Tally::default));
    assert_eq!((tally.count(1, "bolt", &[])?, tally.one()?), (5, 1));
    assert_eq!(Tally::METHODS[0].doc, " Counts.\n");
    assert_eq!(Tally::METHODS[0].former_names, ["tally"]);
    Ok(())
}

#[test]
fn self_means_the_state() -> Result<(), CallError> {
    #[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
    struct Pair([u8; 2]);

    #[hovercraft::service]
    impl Pair {
        const LEN: usize = 2;

        #[expect(clippy::needless_arbitrary_self_type)]
        pub fn swap(self: &mut Self, other: &Self) -> Option<Self> {
            Some(std::mem::replace(self, other.clone()))
        }

        pub fn bytes(&self) -> [u8; Self::LEN] {
            self.0
        }
    }

    let mut pair = PairClient::from(Harness::new(Pair::default));
    assert_eq!(pair.swap(&Pair([1, 2]))?, Some(Pair::default()));
    assert_eq!(pair.bytes()?, [1, 2]);
    Ok(())
}

#[test]
fn names_do_not_collide_with_the_generated_code() -> Result<(), CallError> {
    /// The clients' type parameter must not shadow this type.
    #[derive(Serialize, Deserialize)]
    struct C(u8);
    states!(Names);

    #[hovercraft::service]
    impl Names {
        pub fn r#match(&mut self, mut r#type: C, __context: u8, __serializer: u8) -> u8 {
            r#type.0 += __context;
            r#type.0 + __serializer
        }
    }

    let mut names = NamesClient::from(Harness::new(Names::default));
    assert_eq!(names.r#match(C(1), 2, 4)?, 7);
    let method = Names::METHODS[0];
    assert_eq!(method.name, "match");
    assert_eq!(method.forms[0].arguments, ["type", "context", "serializer"]);
    Ok(())
}

mod sdk {
    pub(super) use hovercraft as smr;
}

#[test]
fn the_crate_may_have_another_path() -> Result<(), CallError> {
    #[derive(Default, Serialize, Deserialize)]
    struct Till {
        total: u32,
    }

    #[sdk::smr::service(crate = "sdk::smr")]
    impl Till {
        pub fn add(&mut self, amount: &u32, context: &mut sdk::smr::Context<'_>) -> u32 {
            _ = context.transaction(self, |till, _| {
                till.total += 100;
                Err::<(), ()>(())
            });
            self.total += amount;
            self.total
        }

        #[cfg(test)]
        pub fn total(&self) -> u32 {
            self.total
        }
    }

    let mut till = TillClient::from(Harness::new(Till::default));
    assert_eq!(till.add(&3)?, 3);
    assert_eq!(till.total()?, 3);
    Ok(())
}
