#![allow(dead_code)]

#[derive(serde::Serialize, serde::Deserialize)]
struct Shop;

#[hovercraft::service]
impl Shop {
    #[since(0)]
    pub fn ancient(&self) {}

    #[over_quota]
    pub fn reads(&self) {}

    #[since(2)]
    fn is_private(&self) {}

    pub fn order(&mut self) {}

    #[was(order)]
    pub fn buy(&mut self) {}

    fn prefetch(&self) {}

    pub fn idempotent(&self) {}

    pub fn grown(&self, #[since(2)] #[serde(default = "ten")] _limit: u8) {}
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Stock;

#[hovercraft::service]
impl Stock {
    pub fn add(&mut self, _item: &str) {}

    #[prefetch(ad)]
    fn misspelled(&self) {}

    #[prefetch(add)]
    fn wrong_argument(&self, _name: &str) {}

    #[read_view(add)]
    fn view(&self) -> Option<Self> {
        None
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Empty;

#[hovercraft::service]
impl Empty {
    fn forgot_pub(&self) {}
}

fn main() {}
