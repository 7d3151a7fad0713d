use hovercraft::{Context, Node};

#[derive(serde::Serialize, serde::Deserialize)]
struct Shop;

#[hovercraft::service]
impl Shop {
    type Event = u32;

    pub fn order(&mut self, _context: &mut Context) {}

    pub fn fill(&mut self, _buffer: &mut Vec<u8>) {}
}

fn write_locally(node: &Node<Shop>) {
    _ = node.blocking_stale().order();
}

fn main() {}
