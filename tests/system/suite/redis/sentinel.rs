//! Front ends acting as sentinels. `apps/redis/check/run` also tests real Python and Node
//! libraries.

use std::time::Duration;

use r2p2_udp::Clock;
use system_tests::{Scratch, alive, signal, until};

use super::harness::{CLOSED, Client, Cluster, connect, write_secret};

const ANY_PORT: &str = "127.0.0.1:0";
const ASK: &str = "SENTINEL get-master-addr-by-name shop";

/// How client libraries talk to a sentinel, according to their sources as of August 2026. Each line
/// has a command and part of its reply, and an empty line starts a new connection. `$ADDRESS` and
/// `$FIELDS` stand for the other front end, which is the master.
const EXCHANGES: &str = "# Jedis: JedisSentinelPool
AUTH watch | OK
CLIENT SETINFO LIB-NAME jedis | OK
SENTINEL get-master-addr-by-name shop | [$ADDRESS]
SUBSCRIBE +switch-master | [subscribe +switch-master 1]

# Lettuce: RedisHandshake, SentinelTopologyProvider
HELLO 3 AUTH default watch | proto 3 id
CLIENT SETINFO lib-name Lettuce | OK
SENTINEL MASTER shop | ip $FIELDS
SENTINEL REPLICAS shop | []

# Lettuce: SentinelTopologyRefresh, with RESP2
AUTH watch | OK
PING | PONG
PSUBSCRIBE * | [psubscribe * 1]

# Redisson: SentinelConnectionManager
PING | NOAUTH
AUTH watch | OK
PING | PONG
SENTINEL GET-MASTER-ADDR-BY-NAME shop | [$ADDRESS]
SENTINEL SLAVES shop | []
SENTINEL SENTINELS shop | ip $FIELDS

# go-redis: sentinelFailover
hello 3 auth default watch | mode sentinel
client maint_notifications on moving-endpoint-type none | ERR unknown subcommand
client setinfo LIB-NAME go-redis(,go1.25) | OK
sentinel get-master-addr-by-name shop | [$ADDRESS]
sentinel sentinels shop | flags sentinel

hello 3 auth default watch | mode sentinel
subscribe +switch-master +replica-reconf-done | [subscribe +switch-master 1]
 | [subscribe +replica-reconf-done 2]
ping | PONG

# StackExchange.Redis: ServerEndPoint, ConnectionMultiplexer.Sentinel
AUTH watch | OK
SENTINEL MASTERS | [[name shop
INFO replication |
INFO server | redis_mode:sentinel
PING | PONG
SENTINEL GET-MASTER-ADDR-BY-NAME shop | [$ADDRESS]
SENTINEL SENTINELS shop | ip $FIELDS

AUTH watch | OK
SUBSCRIBE __Booksleeve_MasterChanged | [subscribe __Booksleeve_MasterChanged 1]
SUBSCRIBE +switch-master | [subscribe +switch-master 2]
SUBSCRIBE +sentinel | [subscribe +sentinel 3]
PING | [pong ]

# StackExchange.Redis asks the master whether it is a sentinel too.
AUTH data | OK
CLIENT ID |
CONFIG GET databases | [databases 16]
SENTINEL MASTERS | [[name shop
INFO replication | role:master
INFO server | redis_mode:standalone
GET __Booksleeve_TieBreak | nil
ROLE | [master";

struct FrontEnd {
    address: String,
    pid: u32,
}

impl FrontEnd {
    /// Starts a front end for the master `shop`, and waits until it's listed.
    fn start(cluster: &mut Cluster, address: &str, options: &[&str]) -> Self {
        let options = [&["--master-name", "shop"], options].concat();
        let address = cluster.front_end_at(address, &options);
        // It accepts connections only after its first report.
        connect(&address).call("PING");
        Self {
            address,
            pid: cluster.newest(),
        }
    }

    /// Starts front ends in the order in which they will become the master.
    fn start_many<const N: usize>(cluster: &mut Cluster) -> [Self; N] {
        std::array::from_fn(|_| Self::start(cluster, ANY_PORT, &[]))
    }

    /// Formats the address as replies do: `host port`.
    fn words(&self) -> String {
        self.address.replace(':', " ")
    }

    fn names(&self, master: &Self) -> bool {
        connect(&self.address).call(ASK) == format!("[{}]", master.words())
    }

    fn listen(&self) -> Client {
        let mut listener = connect(&self.address);
        listener.expect("SUBSCRIBE +switch-master", "[subscribe");
        listener
    }

    fn end(&self, how: libc::c_int) {
        signal(self.pid, how);
        until("the front end has exited", || !alive(self.pid));
    }
}

fn switch(old: &FrontEnd, new: &FrontEnd) -> String {
    let [old, new] = [old, new].map(FrontEnd::words);
    format!("[message +switch-master shop {old} {new}]")
}

/// Returns the addresses of the sentinels that `client`'s front end lists.
fn listed(client: &mut Client) -> Vec<String> {
    let reply = client.call("SENTINEL sentinels shop");
    let address = |entry: &str| entry.split(" runid").next().unwrap().replace(" port ", ":");
    reply.split(" ip ").skip(1).map(address).collect()
}

#[test]
fn libraries_begin_as_with_a_real_sentinel() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    let [data, watch] =
        ["data", "watch"].map(|password| write_secret(&scratch.path(password), password));
    let default = format!("default={data}");
    let [master] = FrontEnd::start_many(&mut cluster);
    let exchanges = EXCHANGES
        .replace("$ADDRESS", &master.words())
        .replace("$FIELDS", &master.address.replace(':', " port "));
    for passwords in [
        &["--password", &default, "--sentinel-password", &watch][..],
        &[],
    ] {
        let at = FrontEnd::start(&mut cluster, ANY_PORT, passwords).address;
        for exchange in exchanges.split("\n\n") {
            let mut client = connect(&at);
            for (command, expected) in exchange.lines().filter_map(|line| line.split_once(" |")) {
                let reply = if command.is_empty() {
                    client.read()
                } else {
                    client.call(command)
                };
                // Without passwords these replies differ, because the client may also access data.
                let depends_on_auth = ["AUTH", "mode sentinel"]
                    .iter()
                    .any(|it| [command, expected].concat().contains(it))
                    || ["SUBSCRIBE +", "PING"]
                        .iter()
                        .any(|it| exchange.contains("MasterChanged") && command.starts_with(it));
                assert!(
                    reply.contains(expected.trim()) || passwords.is_empty() && depends_on_auth,
                    "{command}: {reply}"
                );
            }
        }
    }
}

#[test]
fn front_ends_with_one_key_name_the_longest_listed_one_until_it_has_gone() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let [first, second, third] = FrontEnd::start_many(&mut cluster);
    let mut listener = third.listen();

    // Neither the front end that a client uses nor its earlier queries change the answer.
    connect(&second.address).expect("SET a 1", "OK");
    for front_end in [&first, &second, &third] {
        let mut asker = connect(&front_end.address);
        for _ in 0..2 {
            asker.expect(ASK, &format!("[{}]", first.words()));
        }
    }

    let mut asker = connect(&third.address);
    let mut greeter = connect(&third.address);
    greeter.expect("PSUBSCRIBE [-+]sentinel", "[psubscribe");
    let [fourth] = FrontEnd::start_many(&mut cluster);
    let event = greeter.read();
    assert!(event.contains(&fourth.words()), "{event}");

    // The listener hears nothing of this one, because it isn't the master.
    second.end(libc::SIGTERM);
    until("the second is no longer listed", || {
        listed(&mut asker) == [first.address.clone(), fourth.address.clone()]
    });

    first.end(libc::SIGKILL);
    assert_eq!(listener.read(), switch(&first, &third));
    until("the fourth agrees", || fourth.names(&third));
    let restarted = FrontEnd::start(&mut cluster, &first.address, &[]);
    assert!(restarted.names(&third));

    // A restart ends the listing of the dead process, and doesn't inherit its place.
    let mut listener = fourth.listen();
    third.end(libc::SIGKILL);
    assert!(FrontEnd::start(&mut cluster, &third.address, &[]).names(&fourth));
    assert_eq!(listener.read(), switch(&third, &fourth));
}

#[test]
fn a_subscriber_to_everything_hears_of_a_switch_unless_it_has_used_data() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    let both = write_secret(&scratch.path("both"), "both");
    let default = format!("default={both}");
    let one_password = ["--password", &default, "--sentinel-password", &both];
    let [first, second] = FrontEnd::start_many(&mut cluster);
    let third = FrontEnd::start(&mut cluster, ANY_PORT, &one_password);

    let [mut open, mut logged_in, mut of_data] =
        [&second, &third, &second].map(|front_end| connect(&front_end.address));
    logged_in.expect("AUTH both", "OK");
    of_data.expect("SET a 1", "OK");
    for listener in [&mut open, &mut logged_in, &mut of_data] {
        listener.expect("PSUBSCRIBE *", "[psubscribe * 1]");
    }

    first.end(libc::SIGTERM);
    let switched = switch(&first, &second).replace("[message", "[pmessage *");
    assert_eq!([open.read(), logged_in.read()], [switched.as_str(); 2]);
    connect(&second.address).expect("PUBLISH news hello", "3");
    for listener in [&mut open, &mut logged_in, &mut of_data] {
        assert_eq!(listener.read(), "[pmessage * news hello]");
    }
}

#[test]
fn front_ends_with_another_or_a_read_only_key_are_their_own_masters() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    cluster.connect().expect("SET a 1", "OK");
    for (name, permissions) in [("foreign", &[][..]), ("reader", &["--read"][..])] {
        let key = cluster.key(&scratch, name, permissions);
        let address = cluster.front_end_with_key(&key);
        let mut client = connect(&address);
        let own = format!("[{}]", address.replace(':', " "));
        client.expect("SENTINEL get-master-addr-by-name mymaster", &own);
        client.expect("SENTINEL sentinels mymaster", "[]");
    }
}

#[test]
fn a_stopping_master_answers_what_it_has_started_and_names_its_successor() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let [first, second] = FrontEnd::start_many(&mut cluster);
    until("the master knows its successor", || {
        !listed(&mut connect(&first.address)).is_empty()
    });
    let listeners = [&first, &second].map(FrontEnd::listen);

    // `WAIT` ends a part, so there is always an increment in flight, and more that haven't started.
    let mut writer = connect(&first.address);
    writer.send(&["INCR count\nWAIT 0 0"; 2000].join("\n"));
    let mut acknowledged = writer.read();
    signal(first.pid, libc::SIGTERM);
    loop {
        let [_wait, increment] = [writer.read(), writer.read()];
        if increment == CLOSED {
            break;
        }
        acknowledged = increment;
    }

    for mut listener in listeners {
        assert_eq!(listener.read(), switch(&first, &second));
    }
    assert_eq!(connect(&second.address).call("GET count"), acknowledged);
}

#[test]
fn busy_servers_cause_no_switch_and_a_suspended_master_knows_that_it_has_been_replaced() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let [first, second] = FrontEnd::start_many(&mut cluster);
    let mut listener = second.listen();

    let servers = hovercraft_platform::process::children(cluster.up.pid(1));
    let signal_servers = |number| {
        for server in &servers {
            signal(*server, number);
        }
    };
    signal_servers(libc::SIGSTOP);
    let mut askers = [&first, &second].map(|front_end| connect(&front_end.address));
    let clock = Clock::new();
    let start = clock.now();
    until("the pause has lasted longer than a session", || {
        for asker in &mut askers {
            asker.expect(ASK, &format!("[{}]", first.words()));
        }
        clock.now().since(start) > Duration::from_secs(6)
    });
    signal_servers(libc::SIGCONT);
    connect(&second.address).expect("SET a 1", "OK");
    listener.expect("PING", "[pong");

    signal(first.pid, libc::SIGSTOP);
    assert_eq!(listener.read(), switch(&first, &second));
    askers[0].send(ASK);
    signal(first.pid, libc::SIGCONT);
    assert_ne!(askers[0].read(), format!("[{}]", first.words()));
    until("the old master agrees", || first.names(&second));
}
