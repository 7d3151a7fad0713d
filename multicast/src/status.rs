/// A gateway's, router's or aggregator's reply to a *status* request.
///
/// This is protobuf because reports are rare, structured and read across versions. `role`,
/// `counters` and `group` share their tags with a node's report, so a client can query an address
/// without knowing what runs there.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RoleStatus {
    /// The sender's [`Role::NAME`](super::Role::NAME).
    #[prost(string, tag = "4")]
    pub role: String,
    /// Counters, named `part.name` or `part.name.socket`.
    #[prost(message, repeated, tag = "15")]
    pub counters: Vec<CounterValue>,
    /// The group served, or 0 for none.
    #[prost(uint32, tag = "18")]
    pub group: u32,
    /// Gauges, named `part.name` or `part.name.worker`.
    #[prost(message, repeated, tag = "40")]
    pub gauges: Vec<CounterValue>,
    /// The sender's address.
    #[prost(string, tag = "41")]
    pub address: String,
}

/// A named counter or gauge in a status report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CounterValue {
    /// The name, in the form `part.name`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The value. Counters reset when the process restarts.
    #[prost(uint64, tag = "2")]
    pub value: u64,
}

impl RoleStatus {
    /// Returns the counter or gauge with this name, or 0 if there is none.
    pub fn value(&self, name: &str) -> u64 {
        self.counters
            .iter()
            .chain(&self.gauges)
            .find(|counter| counter.name == name)
            .map_or(0, |counter| counter.value)
    }
}
