//! The encoder and decoder, compared with postcard itself.

mod guard;
mod since;

use std::collections::{BTreeMap, VecDeque};

use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Newtype(Box<Self>),
    Tuple(u8, Box<Self>),
    Struct { name: String, inner: Box<(Self,)> },
    Option(Option<Box<Self>>),
    Seq(Vec<Self>),
    Map(BTreeMap<i32, Self>),
}

/// Wraps a leaf in `variants`, and returns it with its depth.
fn tree(variants: &[u8]) -> (Tree, usize) {
    variants
        .iter()
        .fold((Tree::Leaf, 1), |(tree, levels), variant| match variant {
            0 => (Tree::Newtype(tree.into()), levels + 1),
            1 => (Tree::Tuple(7, tree.into()), levels + 1),
            2 => (
                Tree::Struct {
                    name: "a".into(),
                    inner: (tree,).into(),
                },
                levels + 1,
            ),
            3 => (Tree::Option(Some(tree.into())), levels + 2),
            4 => (Tree::Seq(vec![Tree::Leaf, tree]), levels + 2),
            _ => (Tree::Map([(-1, tree)].into()), levels + 2),
        })
}

proptest! {
    #[test]
    fn both_directions_have_the_same_limit_and_stored_values_have_none(
        variants in prop::collection::vec(0..6u8, 78..92),
    ) {
        let (tree, levels) = tree(&variants);
        let bytes = encode(&tree);
        prop_assert_eq!(encode_request(&tree).is_err(), levels > NESTING_MAX);
        prop_assert_eq!(&bytes, &postcard::to_vec(&tree).unwrap());
        let expected = if levels > NESTING_MAX {
            Err(Malformed::TooDeep)
        } else {
            Ok((tree.clone(), &[][..]))
        };
        prop_assert_eq!(message_limits().decode(&bytes), expected);
        prop_assert_eq!(decode(&bytes), Ok(tree));
    }

    #[test]
    fn shallow_bytes_are_decoded_as_postcard_does(
        bytes in prop::collection::vec(0..8u8, 0..24),
    ) {
        prop_assert_eq!(message_limits().decode::<Tree>(&bytes).ok(), postcard::take_from_bytes(&bytes).ok());
    }
}

#[test]
fn a_long_chain_does_not_overflow_the_stack() {
    assert_eq!(
        message_limits().decode::<Tree>(&vec![1; 1 << 20]),
        Err(Malformed::TooDeep)
    );
}

type Mixed = (
    (bool, char, i8, i16, i32, i64, i128, u16, u64, u128),
    (u32, f32, f64, String, Option<Vec<u8>>, Box<[u8]>, [u8; 3]),
    (VecDeque<u8>, Vec<Vec<u8>>, BTreeMap<u8, Vec<u8>>, Vec<i8>),
);

proptest! {
    #[test]
    fn every_kind_of_value_has_the_bytes_that_postcard_gives_it(value: Mixed) {
        let bytes = postcard::to_vec(&value).unwrap();
        prop_assert_eq!(&encode_request(&value).unwrap(), &bytes);
        prop_assert_eq!(&encode(&decode_message::<Mixed>(&bytes).unwrap()), &bytes);
        prop_assert!(decode::<Mixed>(&bytes[..bytes.len() - 1]).is_err());
    }
}

#[test]
fn a_list_of_bytes_is_copied_whole() {
    // Only bytes that are read one by one count as items.
    let decodes = |bytes| {
        Limits {
            depth: 1,
            empty_items: 0,
        }
        .decode::<(Vec<u8>, Vec<()>)>(bytes)
        .is_ok()
    };
    assert!(decodes(&[2, 7, 8, 4]) && !decodes(&[2, 7, 8, 5]));
    assert!(byte_lists::is_byte::<<&Vec<u8> as IntoIterator>::Item>());
}

#[test]
fn items_without_data_are_limited_in_total_but_not_in_format_1_or_when_stored() {
    // The outer list takes one byte and has two items. The inner ones take two bytes each.
    let lists = |len: usize| vec![vec![(); 500], vec![(); len - 500]];
    let len_max = EMPTY_ITEMS_MAX + 5 - 2;
    for (len, is_valid) in [(len_max, true), (len_max + 1, false)] {
        let bytes = encode(&lists(len));
        assert_eq!(encode_request(&lists(len)).is_ok(), is_valid);
        assert_eq!(decode_request::<Vec<Vec<()>>>(&bytes).is_some(), is_valid);
        assert_eq!(decode(&bytes), Ok(lists(len)));

        let _rules = Rules::enter(Format::FIRST);
        assert_eq!(decode_message(&bytes), Ok(lists(len)));
    }

    let endless = encode(&(1_u64 << 63));
    assert!(decode_request::<Vec<()>>(&endless).is_none());
    assert!(decode_request::<BTreeMap<(), ()>>(&endless).is_none());
}
