#[derive(serde::Serialize, serde::Deserialize)]
struct Shop;

#[hovercraft::service]
impl Shop {
    #[since(2)]
    pub fn clear(&mut self) {}
}

fn main() {}
