//! Unit tests for the service in shop.rs. End-to-end tests are in tests/system/suite/shop.rs.

use std::time::Duration;

use hovercraft::testing::{Caller, Harness};

use crate::{Error, Reply, Request, Shop};

fn shop_with_tea(count: u32) -> Harness<Shop> {
    let mut shop = Harness::new(Shop::default);
    let operator = shop.connect_as(Caller::default().operator());
    let item = "tea".into();
    let restock = Request::Restock { item, count };
    let reply = shop.call_from(operator, &restock).unwrap();
    assert_eq!(reply, Ok(Reply::Stock(count)));
    shop
}

fn hold_tea(shop: &mut Harness<Shop>) -> Result<u64, Error> {
    let request = Request::Hold {
        item: "tea".into(),
        seconds: 60,
    };
    match shop.call(&request).unwrap()? {
        Reply::Hold(id) => Ok(id),
        other => panic!("unexpected reply: {other:?}"),
    }
}

#[test]
fn a_hold_expires_unless_it_is_ordered() {
    let mut shop = shop_with_tea(2);
    let ordered = hold_tea(&mut shop).unwrap();
    let abandoned = hold_tea(&mut shop).unwrap();
    assert_eq!(hold_tea(&mut shop), Err(Error::SoldOut));
    shop.call(&Request::Order { hold: ordered })
        .unwrap()
        .unwrap();

    shop.restart();
    shop.advance(Duration::from_secs(60));

    // This order overtakes the hold's timer.
    assert_eq!(
        shop.call(&Request::Order { hold: abandoned }).unwrap(),
        Err(Error::NotFound)
    );
    assert_eq!(shop.state().stock.get("tea"), Some(1));
    assert_eq!(shop.state().outbox.len(), 1);
}

#[test]
fn only_operators_restock_and_use_the_outbox() {
    let mut shop = shop_with_tea(1);
    let hold = hold_tea(&mut shop).unwrap();
    shop.call(&Request::Order { hold }).unwrap().unwrap();
    let oldest = shop.state().outbox.oldest();
    let head = shop.state().outbox.head();

    let web = shop.connect_as(Caller::default().anonymous());
    let restock = Request::Restock {
        item: "tea".into(),
        count: 1,
    };
    for request in [
        restock,
        Request::ReadOutbox(oldest),
        Request::AckOutbox(head),
    ] {
        assert_eq!(
            shop.call_from(web, &request).unwrap(),
            Err(Error::Forbidden)
        );
    }
    assert_eq!(shop.state().outbox.len(), 1);

    let operator = shop.connect_as(Caller::default().operator());
    assert_eq!(
        shop.call_from(operator, &Request::AckOutbox(head)).unwrap(),
        Ok(Reply::Acked(head))
    );
    assert!(shop.state().outbox.is_empty());
}
