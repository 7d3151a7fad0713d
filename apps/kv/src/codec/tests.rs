use proptest::prelude::*;

use super::*;

#[test]
fn a_set_has_the_documented_bytes() {
    let request = Request::Set {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"\0v"),
    };
    assert_eq!(
        &request.encode()[..],
        [2, 0, 0, 0, 1, b'k', 0, 0, 0, 2, 0, b'v']
    );
}

#[test]
fn keys_and_values_are_accepted_up_to_the_limit() {
    let set = |key: usize, value: usize| {
        let bytes = Request::Set {
            key: vec![1; key].into(),
            value: vec![2; value].into(),
        }
        .encode();
        Request::decode(&bytes).map(|_| ())
    };

    assert_eq!(set(KEY_MAX, VALUE_MAX), Ok(()));
    assert_eq!(
        set(KEY_MAX + 1, 0),
        Err(CodecError::KeyTooLong(KEY_MAX + 1))
    );
    assert_eq!(
        set(0, VALUE_MAX + 1),
        Err(CodecError::ValueTooLong(VALUE_MAX + 1))
    );
}

proptest! {
    #[test]
    fn requests_round_trip(request in any_request()) {
        prop_assert_eq!(Request::decode(&request.encode()), Ok(request));
    }

    #[test]
    fn responses_round_trip(response in any_response()) {
        prop_assert_eq!(Response::decode(&response.encode()), Ok(response));
    }

    #[test]
    fn changes_round_trip(change in any_change()) {
        prop_assert_eq!(Change::decode(&change.encode()), Ok(change));
    }

    #[test]
    fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let bytes = Bytes::from(bytes);
        let _ = (Request::decode(&bytes), Response::decode(&bytes), Change::decode(&bytes));
    }

    #[test]
    fn truncated_requests_are_rejected(
        request in any_request(),
        at in any::<prop::sample::Index>(),
    ) {
        let bytes = request.encode();
        prop_assert!(Request::decode(&bytes.slice(..at.index(bytes.len()))).is_err());
    }

    #[test]
    fn the_first_byte_tells_reads_from_writes(request in any_request()) {
        prop_assert_eq!(Request::is_valid_read(&request.encode()), request.is_read());
    }
}

fn part() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..12).prop_map(Bytes::from)
}

fn any_request() -> impl Strategy<Value = Request> {
    let option = || prop::option::of(part());
    prop_oneof![
        part().prop_map(|key| Request::Get { key }),
        (part(), part()).prop_map(|(key, value)| Request::Set { key, value }),
        (part(), part(), any::<u64>()).prop_map(|(key, value, ttl)| Request::SetFor {
            key,
            value,
            ttl: Duration::from_millis(ttl)
        }),
        part().prop_map(|key| Request::Del { key }),
        (part(), option(), part()).prop_map(|(key, expect, new)| Request::Cas { key, expect, new }),
        (part(), any::<i64>()).prop_map(|(key, delta)| Request::Incr { key, delta }),
        (part(), option(), any::<u64>()).prop_map(|(start, end, limit)| Request::Scan {
            start,
            end,
            limit
        }),
        part().prop_map(|prefix| Request::Watch { prefix }),
        any::<Option<u64>>().prop_map(|bytes| Request::Quota { bytes }),
    ]
}

fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        (part(), part()).prop_map(|(key, value)| Change::Set { key, value }),
        part().prop_map(Change::Deleted),
        part().prop_map(Change::Expired),
    ]
}

fn any_response() -> impl Strategy<Value = Response> {
    let option = || prop::option::of(part());
    let page = (prop::collection::vec((part(), part()), 0..4), option())
        .prop_map(|(pairs, next)| Response::Page(Page { pairs, next }));
    prop_oneof![
        option().prop_map(Response::Value),
        Just(Response::Stored),
        any::<bool>().prop_map(Response::Deleted),
        Just(Response::Swapped),
        option().prop_map(Response::Mismatch),
        any::<i64>().prop_map(Response::Number),
        page,
        Just(Response::Watching),
        any::<(u64, u64)>().prop_map(|(used, quota)| Response::Usage { used, quota }),
        ".{0,10}".prop_map(Response::Error),
    ]
}
