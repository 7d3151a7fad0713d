//! Messages with fields from three versions.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::super::*;
use crate::service::with_key;

macro_rules! version {
    ($name:ident { $($order:tt)* } { $($fill:tt)* }) => {
        mod $name {
            #[allow(unused_imports)]
            use super::{Deserialize, Serialize, Since};

            #[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
            pub(super) struct Fill { pub(super) trade: u64, $($fill)* pub(super) left: u8 }

            #[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
            pub(super) struct Order { $($order)* pub(super) fills: Vec<Fill> }
        }
    };
}

version!(v1 {} {});
version!(v2 {
    #[serde(default, with = "Since::<2>")] pub(super) post_only: bool,
} {
    #[serde(default, with = "Since::<2>")] pub(super) fee: u64,
});
version!(v3 {
    #[serde(default, with = "Since::<300>")] pub(super) parent: Option<Fill>,
    #[serde(default, with = "Since::<2>")] pub(super) post_only: bool,
} {
    #[serde(default, with = "Since::<2>")] pub(super) fee: u64,
    #[serde(default, with = "Since::<300>")] pub(super) venue: String,
});

/// JSON matches fields by name, which makes it the model.
fn via_json<T: DeserializeOwned>(value: &impl Serialize) -> T {
    serde_json::from_value(serde_json::to_value(value).unwrap()).unwrap()
}

fn sent_in(version: u32, value: &impl Serialize) -> Vec<u8> {
    let encoding = Encoding::guarded(None).of_message().sent_in(version);
    encoding.encode(value).unwrap()
}

fn random_order(rng: &mut SmallRng) -> v3::Order {
    let fill = |rng: &mut SmallRng| v3::Fill {
        trade: rng.random(),
        fee: if rng.random_bool(0.3) { 300 } else { 0 },
        venue: if rng.random_bool(0.3) { "x" } else { "" }.to_owned(),
        left: rng.random_range(0..2),
    };
    v3::Order {
        parent: rng.random_bool(0.3).then(|| fill(rng)),
        post_only: rng.random_bool(0.3),
        fills: (0..rng.random_range(0..4)).map(|_| fill(rng)).collect(),
    }
}

fn assert_all_versions_read(bytes: &[u8], value: &impl Serialize) {
    assert_eq!(decode_sent::<v1::Order>(bytes), Ok(via_json(value)));
    assert_eq!(decode_sent::<v2::Order>(bytes), Ok(via_json(value)));
    assert_eq!(decode_sent::<v3::Order>(bytes), Ok(via_json(value)));
}

#[test]
fn each_version_reads_what_any_other_sends() {
    let rng = &mut SmallRng::seed_from_u64(1);
    for _ in 0..2000 {
        let third = random_order(rng);
        let (first, second): (v1::Order, v2::Order) = (via_json(&third), via_json(&third));
        assert_all_versions_read(&sent_in(1, &first), &first);
        assert_all_versions_read(&sent_in(2, &second), &second);
        assert_all_versions_read(&sent_in(300, &third), &third);

        let request = with_key(&encode_request(&third).unwrap(), "key");
        assert_eq!(decode_request(&request), Some((third.clone(), Some("key"))));
        assert_eq!(decode(&encode(&third)), Ok(third));
    }
}

#[test]
fn a_newer_build_sends_the_bytes_of_the_active_version() {
    let rng = &mut SmallRng::seed_from_u64(2);
    for _ in 0..500 {
        let third = random_order(rng);
        let (first, second): (v1::Order, v2::Order) = (via_json(&third), via_json(&third));
        assert_eq!(sent_in(1, &third), encode(&first));
        assert_eq!(sent_in(2, &third), sent_in(2, &second));

        let with_defaults: v3::Order = via_json(&first);
        assert_eq!(encode_request(&with_defaults), Ok(encode(&first)));
        let with_defaults: v3::Order = via_json(&second);
        assert_eq!(encode_request(&with_defaults), encode_request(&second));
    }
}

#[test]
fn an_absent_field_gets_its_own_default_and_only_an_exact_default_is_left_out() {
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Quote {
        #[serde(default = "yes", with = "Since::<2>")]
        is_firm: bool,
        price: u8,
        #[serde(default, with = "Since::<3>")]
        change: f32,
    }
    fn yes() -> bool {
        true
    }

    let quote = |is_firm, change| Quote {
        is_firm,
        price: 7,
        change,
    };
    assert_eq!(decode_sent(&[7]), Ok(quote(true, 0.0)));
    assert_eq!(encode_request(&quote(true, 0.0)).unwrap(), [7][..]);
    assert_eq!(
        encode_request(&quote(false, 0.0)).unwrap(),
        [7, 0, 2, 1, 0][..]
    );

    let request = encode_request(&quote(true, -0.0)).unwrap();
    assert!(
        decode_sent::<Quote>(&request)
            .unwrap()
            .change
            .is_sign_negative()
    );
}

#[test]
fn a_node_refuses_sections_that_are_unknown_unsorted_repeated_or_of_the_wrong_length() {
    let decodes = |trailer: &[u8]| decode_request::<v2::Order>(&[&[0], trailer].concat()).is_some();
    assert!(decodes(&[0, 2, 1, 1]));
    for trailer in [
        &[0, 3, 1, 1][..],
        &[0, 1, 0],
        &[0, 0, 0],
        &[0, 2, 1, 1, 0, 2, 1, 1],
        &[0, 2, 1, 1, 0, 1, 0],
        &[0, 2, 2, 1, 1],
        &[0, 2, 0],
        &[0, 2, 9, 1],
        &[0],
    ] {
        assert!(!decodes(trailer), "{trailer:?}");
    }
}

#[test]
fn a_struct_without_fields_can_gain_one() {
    #[derive(PartialEq, Debug, Deserialize)]
    struct Changed {}
    assert_eq!(decode_sent(&[0, 2, 1, 7]), Ok(Changed {}));
}
