//! Sessions that their clients keep alive (protocol.md §5.11).

use std::time::Duration;

use simulator::registers::Request::{Add, Get};
use simulator::{Party, Registers, Scenario};

const EXPIRY: Duration = Duration::from_secs(2);

fn cluster() -> Scenario<Registers> {
    let cluster = Scenario::cluster(3);
    cluster.with(|config| (config.client.session_expiry, config.client.direct_reads) = (Some(EXPIRY), true)).registers()
}

#[test]
pub(crate) fn an_idle_session_survives_a_deaf_leader() {
    let mut s = cluster();
    let leader = s.elect();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.block(Party::Client(0), Party::Node(leader));
    s.run_for(EXPIRY * 2);
    assert_eq!(s.applier(leader).map(|applier| applier.sessions().len()), Some(1));
}

#[test]
fn a_late_answer_to_a_direct_read_does_not_extend_a_lease() {
    let mut s = cluster();
    s.elect();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.run_for(EXPIRY / 20);
    let until = |s: &Scenario<Registers>| s.clients().next().and_then(|client| client.session_until());
    let (before, answers) = (until(&s), s.hold("response"));
    s.client(0).begin(Get(1));
    s.lose("request");
    s.run_for(EXPIRY / 20);
    s.release(&answers);
    assert!(s.client(0).end(1)[0].attempts > 1);
    assert_eq!(until(&s), before);
}
