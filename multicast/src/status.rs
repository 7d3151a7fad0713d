//! Status report of a gateway, router or aggregator.

/// Reply of a gateway, router or aggregator process to the admin request *status*. The format is
/// protobuf, because reports are rare, structured, and read by other versions of the program. The
/// fields `role`, `counters` and `group` have the same tags as in a node's report. So a client can
/// query an address without knowing what kind of process runs there.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RoleStatus {
    /// Kind of process that sent this report: gateway, router or aggregator. See
    /// [`Role::NAME`](super::Role::NAME).
    #[prost(string, tag = "4")]
    pub role: String,
    /// Counters by name, in the form `part.name` or `part.name.socket`.
    #[prost(message, repeated, tag = "15")]
    pub counters: Vec<CounterValue>,
    /// Id of the replication group that this gateway, router or aggregator serves; 0 if it serves
    /// none.
    #[prost(uint32, tag = "18")]
    pub group: u32,
    /// Gauges (current values) by name, in the form `part.name` or `part.name.worker`.
    #[prost(message, repeated, tag = "40")]
    pub gauges: Vec<CounterValue>,
    /// Address of the gateway, router or aggregator that sends this report.
    #[prost(string, tag = "41")]
    pub address: String,
}

/// A counter, or another number with a name, in the report of a node or a role.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CounterValue {
    /// Name of the number: the part of the system, a dot, and what is counted.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The value. Counters start at 0 when the process starts.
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
