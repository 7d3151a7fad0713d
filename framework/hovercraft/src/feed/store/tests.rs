use std::num::NonZeroU8;
use std::sync::atomic::{AtomicUsize, Ordering};

use hovercraft_core::service::{Class, Effects, IntoStateMachine, Service, StateMachine};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::Context;
use crate::service::{encode, encoded_len};

/// Shared by all pushes, so that equal histories get equal cursors.
const WRITE: QueryContext = QueryContext::at(1);

fn feed_of(events: impl IntoIterator<Item = u32>) -> Feed<u32> {
    let mut feed = Feed::new();
    for event in events {
        feed.push(event, &WRITE).unwrap();
    }
    feed
}

#[track_caller]
fn entries<T: Message>(feed: &Feed<T>, after: Cursor) -> Vec<Entry<T>> {
    let Page::Events { entries, head } = feed.read(after) else {
        panic!("{after} is unknown")
    };
    assert_eq!(head, feed.head());
    entries
}

/// Runs `write` in a transaction that fails.
fn roll_back<T: Message>(feed: &mut Feed<T>, write: impl FnOnce(&mut Feed<T>)) {
    let mut effects = Effects::default();
    let mut context = Context::<()>::new(QueryContext::at(1), &mut effects);
    let result = context.transaction(feed, |feed, _| {
        write(feed);
        Err::<(), ()>(())
    });
    assert_eq!(result, Err(()));
}

#[test]
fn a_reader_notices_that_a_restore_has_lost_its_events() {
    let seen = feed_of([1, 2, 3]).head();
    let diverged = Page::Diverged {
        oldest: Cursor::default(),
    };

    // Check before, when and after the number is reused.
    let mut restored = feed_of([1]);
    for event in [7, 8, 9] {
        assert_eq!(restored.read(seen), diverged);
        restored.push(event, &WRITE).unwrap();
    }
    assert_eq!(restored.read(seen), diverged);
}

#[test]
fn an_equal_event_of_another_write_gets_another_cursor() {
    let seen = feed_of([1, 2]).head();
    let mut restored = feed_of([1]);
    restored.push(2, &QueryContext::at(9)).unwrap();

    assert_eq!(
        restored.read(seen),
        Page::Diverged {
            oldest: Cursor::default()
        }
    );
    assert_eq!(restored.trim(seen), Cursor::default());
}

#[test]
fn a_cursor_covers_all_earlier_events() {
    let seen = feed_of([1, 2, 3]).head();
    assert_eq!(
        feed_of([1, 7, 3, 4]).read(seen),
        Page::Diverged {
            oldest: Cursor::default()
        }
    );
    assert_eq!(entries(&feed_of([1, 2, 3, 4]), seen)[0].event, 4);
}

#[test]
fn a_failed_transaction_undoes_pushes_and_trims() {
    let mut feed = feed_of([1, 2]);
    let hash = feed.state_hash();
    roll_back(&mut feed, |feed| {
        let cursor = feed.push(3, &WRITE).unwrap();
        feed.trim(cursor);
    });

    assert_eq!(feed.state_hash(), hash);
    assert_eq!(entries(&feed, Cursor::default()).len(), 2);
    assert_eq!(feed.push(4, &WRITE), Ok(feed_of([1, 2, 4]).head()));
}

#[test]
fn an_outbox_that_is_trimmed_to_its_head_continues() {
    let mut feed = feed_of([1, 2]);
    let head = feed.head();
    assert_eq!(feed.trim(head), head);
    assert!(feed.is_empty() && feed.rows.is_empty());
    assert_eq!(entries(&feed, head), []);

    let cursor = feed.push(3, &WRITE).unwrap();
    assert_eq!(entries(&feed, head), [Entry { cursor, event: 3 }]);
    assert_eq!(feed.read(Cursor::default()), Page::Trimmed { oldest: head });
}

#[test]
fn an_acknowledgement_from_before_a_restore_trims_nothing() {
    let mut feed = feed_of([1, 7, 8]);
    let huge = format!("{0}-{0}", u64::MAX).parse().unwrap();
    for cursor in [
        feed_of([1, 2]).head(),
        feed_of([1, 2, 3]).head(),
        feed_of(1..9).head(),
        huge,
    ] {
        assert_eq!(feed.trim(cursor), Cursor::default());
        assert_eq!(
            feed.read(cursor),
            Page::Diverged {
                oldest: Cursor::default()
            }
        );
    }
    assert_eq!(feed.len(), 3);
}

#[test]
fn keep_bounds_a_feed_that_nobody_reads() {
    let mut feed = Feed::new();
    for _ in 0..100 {
        feed.push((), &WRITE).unwrap();
        feed.keep(10 * 18);
    }
    assert_eq!((feed.len(), feed.size(), feed.rows.len()), (10, 180, 10));
}

#[test]
fn keep_removes_at_most_a_page_per_call() {
    let mut feed = feed_of(0..257);
    assert_eq!(feed.keep(0).number(), 256);
    assert_eq!(feed.keep(0), feed.head());
}

#[test]
fn acknowledging_a_page_frees_all_of_it() {
    let mut feed = feed_of(0..257);
    let page = entries(&feed, Cursor::default());
    assert_eq!(page.len(), PAGE_EVENTS_MAX);

    feed.trim(page.last().unwrap().cursor);
    assert_eq!(feed.rows.len(), 1);
}

#[test]
fn a_large_trim_advances_only_as_far_as_it_has_deleted() {
    let mut feed = feed_of(0..600);
    let head = feed.head();
    for deleted in [256, 512] {
        let reached = feed.trim(head);
        assert_eq!(reached, feed_of(0..deleted).head());
        assert_eq!(feed.oldest(), reached);
        assert_eq!(feed.len(), 600 - u64::from(deleted));
        assert_eq!(entries(&feed, reached)[0].event, deleted);
    }

    assert_eq!(feed.trim(head), head);
    assert_eq!((feed.size(), feed.rows.len()), (0, 0));
}

#[test]
fn trim_deletes_the_rows_that_an_earlier_build_left_hidden() {
    let mut feed = feed_of(0..600);
    let mut ends = feed.ends();
    ends.oldest = ends.head;
    feed.ends.put(&ENDS_KEY, &ends);

    let head = feed.head();
    for deleted in [256, 512] {
        let reached = feed.trim(head);
        assert_eq!((reached.number(), feed.len()), (deleted, 600 - deleted));
        assert_eq!(feed.read(reached), Page::Trimmed { oldest: head });
    }
    assert_eq!(feed.trim(head), head);
    assert!(feed.rows.is_empty());
}

#[test]
fn the_largest_event_fits_a_page_and_a_larger_one_is_refused() {
    // The length prefix takes 3 bytes.
    let event = |bytes: usize| "x".repeat(bytes - 3);
    let mut feed = Feed::new();
    let first = feed.push(event(EVENT_BYTES_MAX), &WRITE).unwrap();
    let second = feed.push(event(EVENT_BYTES_MAX), &WRITE).unwrap();
    assert_eq!(
        feed.push(event(EVENT_BYTES_MAX + 1), &WRITE),
        Err(PushError::TooLarge {
            bytes: EVENT_BYTES_MAX + 1
        })
    );

    assert_eq!(feed.head(), second);
    assert_eq!(entries(&feed, Cursor::default()).len(), 1);
    assert_eq!(entries(&feed, first).len(), 1);
    assert!(encoded_len(&feed.read(first)) <= PAGE_BYTES_MAX);
}

#[test]
fn the_deepest_event_fits_a_reply_and_a_deeper_one_is_refused() {
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Self>>);
    let chain =
        |levels: usize| (1..levels).fold(Chain(None), |inner, _| Chain(Some(Box::new(inner))));

    let mut feed = Feed::new();
    feed.push(chain(EVENT_NESTING_MAX), &WRITE).unwrap();
    assert_eq!(
        feed.push(chain(EVENT_NESTING_MAX + 1), &WRITE),
        Err(PushError::TooDeep)
    );

    let reply = encode(&([1_u8; 6], feed.read(Cursor::default())));
    assert!(decode_sent::<Option<Option<InFourLevels<Page<Chain>>>>>(&reply).is_ok());
}

#[test]
fn an_event_that_cannot_be_decoded_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "NonZeroU8")]
    struct Quantity(u8);

    impl From<NonZeroU8> for Quantity {
        fn from(quantity: NonZeroU8) -> Self {
            Self(quantity.get())
        }
    }

    let mut feed = Feed::new();
    assert_eq!(feed.push(Quantity(0), &WRITE), Err(PushError::Undecodable));
    assert_eq!(feed.push(Quantity(1), &WRITE).map(Cursor::number), Ok(1));
}

#[test]
fn the_state_hash_covers_events_and_trims() {
    assert_eq!(feed_of([1, 2]).state_hash(), feed_of([1, 2]).state_hash());
    assert_ne!(feed_of([1, 2]).state_hash(), feed_of([1, 3]).state_hash());

    let mut trimmed = feed_of([1, 2]);
    trimmed.trim(feed_of([1]).head());
    assert_ne!(trimmed.state_hash(), feed_of([1, 2]).state_hash());
}

#[test]
fn a_read_view_does_not_see_later_changes() {
    let mut feed = feed_of([1, 2]);
    let before = feed.read(Cursor::default());
    let view = feed.read_view().unwrap();

    let cursor = feed.push(3, &WRITE).unwrap();
    feed.trim(cursor);
    assert_eq!(view.read(Cursor::default()), before);
}

/// A feed without hashes, where a cursor is the entire history up to an event.
#[derive(Clone, Default)]
struct Model {
    history: Vec<String>,
    trimmed: usize,
}

impl Model {
    fn size(&self) -> u64 {
        self.history[self.trimmed..]
            .iter()
            .map(|event| encoded_len(event) as u64 + 18)
            .sum()
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Pushes a string of this length. Lengths repeat, so lost histories sometimes recur.
    Push(usize),
    FailedPush(usize),
    /// Trims to any cursor issued so far, even in a lost history.
    Trim(Index),
    Keep(u64),
    Backup,
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let len = || prop_oneof![4 => 0..2_usize, 1 => Just(12_000)];
    prop_oneof![
        8 => len().prop_map(Step::Push),
        1 => len().prop_map(Step::FailedPush),
        2 => any::<Index>().prop_map(Step::Trim),
        1 => prop_oneof![0..100_u64, 0..50_000_u64].prop_map(Step::Keep),
        1 => Just(Step::Backup),
        1 => Just(Step::Restore),
    ]
}

/// Checks the page after a cursor that was issued when the feed's history was `seen`.
fn check_read(feed: &Feed<String>, model: &Model, cursor: Cursor, seen: &[String]) {
    let oldest = feed.oldest();
    if seen.len() < model.trimmed {
        assert_eq!(feed.read(cursor), Page::Trimmed { oldest });
        return;
    }
    let Some(unread) = model.history.strip_prefix(seen) else {
        assert_eq!(feed.read(cursor), Page::Diverged { oldest });
        return;
    };

    let page = entries(feed, cursor);
    assert_eq!(page.is_empty(), unread.is_empty());
    assert!(encoded_len(&page) + PAGE_HEADER_BYTES <= PAGE_BYTES_MAX);
    for (index, entry) in page.iter().enumerate() {
        assert_eq!(entry.event, unread[index]);
        assert_eq!(entry.cursor.number(), (seen.len() + index + 1) as u64);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_feed_behaves_like_its_model(steps in vec((step(), any::<Index>()), 0..50)) {
        let mut feed = Feed::new();
        let mut model = Model::default();
        let mut backup = (encode(&feed), model.clone());
        let mut issued = vec![(Cursor::default(), Vec::new())];

        for (step, reader) in steps {
            match step {
                Step::Push(len) => {
                    model.history.push("x".repeat(len));
                    let cursor = feed.push("x".repeat(len), &WRITE).unwrap();
                    issued.push((cursor, model.history.clone()));
                }
                Step::FailedPush(len) => roll_back(&mut feed, |feed| {
                    feed.push("x".repeat(len), &WRITE).unwrap();
                    feed.keep(0);
                }),
                Step::Trim(index) => {
                    let (cursor, seen) = index.get(&issued);
                    if model.history.starts_with(seen) {
                        model.trimmed = model.trimmed.max(seen.len());
                    }
                    prop_assert_eq!(feed.trim(*cursor).number(), model.trimmed as u64);
                }
                Step::Keep(bytes) => {
                    while model.size() > bytes {
                        model.trimmed += 1;
                    }
                    prop_assert_eq!(feed.keep(bytes).number(), model.trimmed as u64);
                }
                Step::Backup => backup = (encode(&feed), model.clone()),
                Step::Restore => {
                    feed = decode(&backup.0).unwrap();
                    model = backup.1.clone();
                }
            }

            prop_assert_eq!(feed.len(), (model.history.len() - model.trimmed) as u64);
            prop_assert_eq!(feed.size(), model.size());
            let (cursor, seen) = reader.get(&issued);
            check_read(&feed, &model, *cursor, seen);
        }
    }
}

#[test]
fn replicas_compare_a_feed_without_serializing_the_fields_beside_it() {
    static SERIALIZED: AtomicUsize = AtomicUsize::new(0);

    fn count<S: Serializer>(names: &[String], to: S) -> Result<S::Ok, S::Error> {
        SERIALIZED.fetch_add(1, Ordering::Relaxed);
        names.serialize(to)
    }

    #[derive(Serialize, Deserialize)]
    struct Outbox {
        #[serde(serialize_with = "count")]
        names: Vec<String>,
        feed: Feed<u32>,
    }

    impl Service for Outbox {
        type Request = u8;
        type Reply = ();
        type Event = ();

        fn classify(_: &u8) -> Class {
            Class::Write
        }
        fn apply(&mut self, _: u8, _: &mut Context<'_>) {}
        fn query(&self, _: u8, _: &QueryContext) {}
    }

    let hash = |event: u32| {
        let outbox = Outbox {
            names: Vec::new(),
            feed: feed_of([event]),
        };
        outbox.into_state_machine().state_hash().unwrap()
    };

    // The first use of a type traces it, which serializes samples.
    let first = hash(1);
    SERIALIZED.store(0, Ordering::Relaxed);
    assert_eq!(hash(1), first);
    assert_ne!(hash(2), first);
    assert_eq!(SERIALIZED.load(Ordering::Relaxed), 0);
}
