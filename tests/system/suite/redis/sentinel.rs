//! Front ends acting as sentinels. `apps/redis/check/run` also tests real Python and Node
//! libraries.

use system_tests::{Scratch, until};

use super::harness::{Client, Cluster, connect, write_secret};

/// How client libraries talk to a sentinel, according to their sources as of August 2026. Each line
/// has a command and part of its reply, and an empty line starts a new connection. `AT` stands for
/// this front end and `OTHER` for another one.
const EXCHANGES: &str = "# Jedis: JedisSentinelPool
AUTH watch | OK
CLIENT SETINFO LIB-NAME jedis | OK
SENTINEL get-master-addr-by-name shop | [AT]
SUBSCRIBE +switch-master | [subscribe +switch-master 1]

# Lettuce: RedisHandshake, SentinelTopologyProvider
HELLO 3 AUTH default watch | proto 3 id
CLIENT SETINFO lib-name Lettuce | OK
SENTINEL MASTER shop | ip AT_FIELDS
SENTINEL REPLICAS shop | []

# Lettuce: SentinelTopologyRefresh, with RESP2
AUTH watch | OK
PING | PONG
PSUBSCRIBE * | [psubscribe * 1]

# Redisson: SentinelConnectionManager
PING | NOAUTH
AUTH watch | OK
PING | PONG
SENTINEL GET-MASTER-ADDR-BY-NAME shop | [AT]
SENTINEL SLAVES shop | []
SENTINEL SENTINELS shop | ip OTHER_FIELDS

# go-redis: sentinelFailover
hello 3 auth default watch | mode sentinel
client maint_notifications on moving-endpoint-type none | ERR unknown subcommand
client setinfo LIB-NAME go-redis(,go1.25) | OK
sentinel get-master-addr-by-name shop | [AT]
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
SENTINEL GET-MASTER-ADDR-BY-NAME shop | [AT]
SENTINEL SENTINELS shop | ip OTHER_FIELDS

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

/// Formats an address as replies do: `host port`.
fn words(address: &str) -> String {
    address.replace(':', " ")
}

/// Returns the addresses of the sentinels that `client`'s front end lists.
fn listed(client: &mut Client, master: &str) -> Vec<String> {
    let reply = client.call(&format!("SENTINEL sentinels {master}"));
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
    for passwords in [
        &["--password", &default, "--sentinel-password", &watch][..],
        &[],
    ] {
        let [at, other] =
            [(); 2].map(|()| cluster.front_end(&[&["--master-name", "shop"], passwords].concat()));
        let mut asker = connect(&at);
        asker.call("AUTH watch");
        until("the front ends know each other", || {
            listed(&mut asker, "shop").contains(&other)
        });

        let [at_fields, other_fields] = [&at, &other].map(|address| address.replace(':', " port "));
        let exchanges = EXCHANGES
            .replace("AT_FIELDS", &at_fields)
            .replace("OTHER_FIELDS", &other_fields);
        for exchange in exchanges
            .replace("[AT]", &format!("[{}]", words(&at)))
            .split("\n\n")
        {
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
fn front_ends_with_one_key_list_each_other_and_move_only_the_clients_of_a_dead_one() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    let here = cluster.address();
    let foreign_key = cluster.key(&scratch, "foreign", &[]);
    let [mut asker, mut listener] = [(); 2].map(|()| connect(&here));
    listener.expect("PSUBSCRIBE +switch-master* [-+]sentinel", "[psubscribe");
    listener.read();
    let mut foreign = connect(&cluster.front_end_with_key(&foreign_key));
    foreign.expect("SET a 1\nINFO", "# Server");

    let [used, unused] = [(); 2].map(|()| {
        let address = cluster.front_end(&[]);
        let event = listener.read();
        assert!(
            event.starts_with("[pmessage [-+]sentinel +sentinel")
                && event.contains(&words(&address)),
            "{event}"
        );
        address
    });
    assert_eq!(listed(&mut asker, "mymaster"), [used.clone(), unused]);
    assert_eq!(listed(&mut foreign, "mymaster"), [""; 0]);

    // A client that polls all sentinels must not be moved.
    let mut user = connect(&used);
    let ask = "SENTINEL get-master-addr-by-name mymaster";
    user.expect("GET a", "1");
    until("the usual master is named", || {
        asker.call(ask) == format!("[{}]", words(&used))
    });
    connect(&here).expect(ask, &format!("[{}]", words(&here)));

    cluster.kill_newest();
    until("the unused front end is gone", || {
        listed(&mut asker, "mymaster") == [used.clone()]
    });
    listener.expect("PING", "[pong");
    cluster.kill_newest();
    let switch = format!(
        "[pmessage +switch-master* +switch-master mymaster {} {}]",
        words(&used),
        words(&here)
    );
    assert_eq!(listener.read(), switch);
    asker.expect(ask, &format!("[{}]", words(&here)));
}
