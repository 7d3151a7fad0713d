//! Smoke test for redis-rs. The first argument is the port to connect to.

use redis::Commands;

fn main() -> redis::RedisResult<()> {
    let port = std::env::args()
        .nth(1)
        .expect("the first argument is a port");
    for protocol in ["resp2", "resp3"] {
        let client =
            redis::Client::open(format!("redis://127.0.0.1:{port}/3?protocol={protocol}"))?;
        let mut connection = client.get_connection()?;
        let mut other = client.get_connection()?;

        let () = connection.set("a", 20)?;
        let (doubled,): (i64,) =
            redis::transaction(&mut connection, &["a"], |connection, pipeline| {
                pipeline
                    .incr("a", connection.get::<_, i64>("a")?)
                    .query(connection)
            })?;
        assert_eq!(doubled, 40);

        let mut listener = other.as_pubsub();
        listener.subscribe(protocol)?;
        assert_eq!(connection.publish::<_, _, i64>(protocol, "hello")?, 1);
        assert_eq!(listener.get_message()?.get_payload::<String>()?, "hello");
    }

    println!("redis-rs passed");
    Ok(())
}
