//! The only mistakes here are the calls in `main`. The generated code adds none.

#![forbid(missing_docs, missing_debug_implementations, private_interfaces, unreachable_code)]
#![forbid(dead_code, unreachable_patterns, unused_imports, unused_variables)]
#![deny(deprecated, non_snake_case, unfulfilled_lint_expectations)]

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Shop;

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Item;

#[hovercraft::service]
#[expect(non_snake_case)]
impl Shop {
    const VERSION: u32 = 2;

    #[deprecated = "use `order`"]
    pub fn buy(&mut self) {}

    pub fn order(&mut self, item: &Item, #[since(2)] _count: u8) -> Item {
        item.clone()
    }

    fn timer(&mut self, _timerId: u64, _: &mut hovercraft::Context<'_>) {}
}

fn main() {
    _ = ShopClient::from(hovercraft::testing::Harness::new(Shop::default)).buy();
    _ = |shop: AsyncShopClient| shop.buy();
    _ = ShopRequest::buy();
}
