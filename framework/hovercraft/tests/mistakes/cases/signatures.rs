#![allow(dead_code)]

use hovercraft::Context;

#[derive(serde::Serialize, serde::Deserialize)]
struct Shop {
    name: String,
}

#[hovercraft::service]
impl Shop {
    pub async fn waits(&self) {}

    pub fn consumes(self) {}

    pub fn is_generic<T>(&self, _value: T) {}

    pub fn borrows(&self) -> &str {
        &self.name
    }

    pub fn hides_its_type(&self, _value: impl Copy) {}

    pub fn has_no_name(&self, _: u32) {}

    pub fn context_first(&mut self, _context: &mut Context, _value: u32) {}

    pub fn reads_with_effects(&self, _context: &mut Context) {}

    pub fn timer(&mut self, _id: u64, _context: &mut Context) {}

    pub fn keeps_its_argument(&self, _value: &'static str) {}

    pub unsafe fn trusts_its_caller(&self) {}
}

fn main() {}
