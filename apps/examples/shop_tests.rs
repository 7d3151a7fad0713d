//! Unit tests for the service in shop.rs. End-to-end tests are in tests/system/suite/shop.rs.

use std::time::Duration;

use hovercraft::testing::{Caller, Harness};

use crate::{Error, Shop, ShopClient};

type TestShop = ShopClient<Harness<Shop>>;

fn shop_with_tea(count: u32) -> TestShop {
    let mut shop = ShopClient::from(Harness::new(Shop::default));
    let operator = shop.connect_as(Caller::default().operator());
    let stock = shop.in_session(operator).restock("tea", count);
    assert_eq!(stock, Ok(Ok(count)));
    shop
}

fn hold_tea(shop: &mut TestShop) -> Result<u64, Error> {
    shop.place_hold("tea".into(), 60).unwrap()
}

#[test]
fn a_hold_expires_unless_it_is_ordered() {
    let mut shop = shop_with_tea(2);
    let ordered = hold_tea(&mut shop).unwrap();
    let abandoned = hold_tea(&mut shop).unwrap();
    assert_eq!(hold_tea(&mut shop), Err(Error::SoldOut));
    shop.place_order(ordered).unwrap().unwrap();

    shop.restart();
    shop.advance(Duration::from_secs(60));

    // This order overtakes the hold's timer.
    assert_eq!(shop.place_order(abandoned), Ok(Err(Error::NotFound)));
    assert_eq!(shop.state().stock("tea"), Ok(1));
    assert_eq!(shop.state().outbox.len(), 1);
}

#[test]
fn only_operators_restock_and_use_the_outbox() {
    let mut shop = shop_with_tea(1);
    let hold = hold_tea(&mut shop).unwrap();
    shop.place_order(hold).unwrap().unwrap();
    let oldest = shop.state().outbox.oldest();
    let head = shop.state().outbox.head();

    let session = shop.connect_as(Caller::default().anonymous());
    let mut web = shop.in_session(session);
    assert_eq!(web.restock("tea", 1), Ok(Err(Error::Forbidden)));
    assert_eq!(web.outbox(oldest), Ok(Err(Error::Forbidden)));
    assert_eq!(web.ack(head), Ok(Err(Error::Forbidden)));
    assert_eq!(shop.state().outbox.len(), 1);

    let operator = shop.connect_as(Caller::default().operator());
    assert_eq!(shop.in_session(operator).ack(head), Ok(Ok(head)));
    assert!(shop.state().outbox.is_empty());
}

#[test]
fn a_hold_expires_while_the_cluster_is_stopped() {
    let mut shop = shop_with_tea(1);
    let hold = hold_tea(&mut shop).unwrap();

    let after_the_stop = shop.wall_clock() + Duration::from_secs(60);
    shop.set_wall_clock(after_the_stop);
    assert_eq!(shop.place_order(hold), Ok(Err(Error::NotFound)));
    shop.fire_timers();
    assert_eq!(shop.stock("tea"), Ok(Ok(1)));
}

#[test]
fn many_holds_expire_together() {
    let mut shop = shop_with_tea(300);
    (0..300).for_each(|_| assert!(hold_tea(&mut shop).is_ok()));
    shop.advance(Duration::from_secs(60));
    assert!(shop.state().holds.is_empty());
}
