//! The rclone recipes of docs/operations/archive.md, against a real S3 server.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use prerequisites::{require, runs};
use serde_json::json;
use system_tests::{Process, Scratch, until};

use super::site::{Build, Site, block};
use super::{get, increment, name, segments};

const ACCESS_KEY: &str = "archiver";
const SECRET_KEY: &str = "not-a-secret";

#[test]
#[ignore = "second tier"]
fn an_archive_is_recovered_from_s3() {
    require!("rclone", runs("rclone version"));
    require!("seaweedfs", runs("weed version"));
    let s3 = S3::start();
    let recipe = |heading: &str| block("archive.md", heading, 0);
    let mut site = Site::start(Build::Kv, 1);
    s3.run(&site, "rclone mkdir s3:backups");
    let objects = |site: &Site| s3.run(site, "rclone lsf -R --files-only s3:backups/archive");

    site.start_archiver();
    increment(&site);
    site.flush();
    s3.run(&site, &recipe("Upload"));
    increment(&site);
    site.stop_archiver();

    // Simulate the leftovers of a killed archiver.
    let oldest = segments(&site).remove(0);
    fs::write(oldest.with_file_name(".part"), "unfinished").unwrap();
    fs::create_dir_all(site.path("archive/.staging")).unwrap();
    fs::write(
        site.path("archive/.staging/unfinished.snapshot"),
        "unfinished",
    )
    .unwrap();
    s3.run(&site, &recipe("Upload"));
    let uploaded = objects(&site);
    assert!(
        !uploaded.contains(".part") && !uploaded.contains(".staging"),
        "{uploaded}"
    );
    assert!(uploaded.contains(name(&oldest)), "{uploaded}");

    // An empty local archive must not empty the bucket, and the copy must suffice for recovery.
    fs::remove_dir_all(site.path("archive")).unwrap();
    fs::create_dir(site.path("archive")).unwrap();
    s3.run(&site, &recipe("Expire"));
    assert_eq!(objects(&site), uploaded);
    s3.run(&site, &format!("umask 0\n{}", recipe("Download")));
    site.replay("end", "first", &[]).good();
    assert_eq!(site.read("first", get("visits")), json!({ "Value": "2" }));

    // Objects expire only after `--keep` has deleted their local files.
    until("`--keep` has deleted the oldest entries", || {
        increment(&site);
        site.run(&["cluster", "backup", "archive", "--keep", "1ms"])
            .good();
        !oldest.exists()
    });
    site.start_archiver();
    let visits = increment(&site);
    site.stop_archiver();
    s3.run(&site, &recipe("Upload"));
    until("the oldest entries have expired", || {
        s3.run(&site, &recipe("Expire").replace("16d", "1ms"));
        !objects(&site).contains(name(&oldest))
    });

    fs::remove_dir_all(site.path("archive")).unwrap();
    s3.run(&site, &recipe("Download"));
    site.replay("end", "second", &[]).good();
    assert_eq!(
        site.read("second", get("visits")),
        json!({ "Value": visits.to_string() })
    );
}

/// A SeaweedFS server with its S3 gateway.
struct S3 {
    process: Process,
    /// HTTP and gRPC ports for each of its four components.
    ports: [u16; 8],
    directory: Scratch,
}

impl S3 {
    fn start() -> Self {
        let listeners = [(); 8].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let ports = listeners.map(|listener| listener.local_addr().unwrap().port());
        let directory = Scratch::new();

        let mut command = Command::new("weed");
        command.args([
            "server",
            "-s3",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-s3.port.iceberg=0",
        ]);
        command.args([
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
        ]);
        for (part, ports) in ["s3", "master", "volume", "filer"]
            .into_iter()
            .zip(ports.chunks(2))
        {
            command
                .arg(format!("-{part}.port={}", ports[0]))
                .arg(format!("-{part}.port.grpc={}", ports[1]));
        }
        command
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
        command
            .current_dir(directory.path(""))
            .stdout(Stdio::null());
        command.stderr(File::create(directory.path("log")).unwrap());

        let mut s3 = Self {
            process: Process::spawn(&mut command).unwrap(),
            ports,
            directory,
        };
        until("the S3 server listens", || {
            assert_eq!(s3.process.status(), None, "the S3 server has exited");
            TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0])).is_ok()
        });
        s3
    }

    /// Runs a script with this server as the rclone remote `s3`, and returns its output.
    #[track_caller]
    fn run(&self, site: &Site, script: &str) -> String {
        let endpoint = format!("http://127.0.0.1:{}", self.ports[0]);
        let variables = [
            ("RCLONE_CONFIG", "/dev/null"),
            ("RCLONE_CONFIG_S3_TYPE", "s3"),
            ("RCLONE_CONFIG_S3_PROVIDER", "SeaweedFS"),
            ("RCLONE_CONFIG_S3_ENDPOINT", &endpoint),
            ("RCLONE_CONFIG_S3_ACCESS_KEY_ID", ACCESS_KEY),
            ("RCLONE_CONFIG_S3_SECRET_ACCESS_KEY", SECRET_KEY),
        ];
        site.bash(script, &variables).good().to_owned()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.process.kill();
        if std::thread::panicking() {
            eprintln!(
                "log of the S3 server:\n{}",
                fs::read_to_string(self.directory.path("log")).unwrap_or_default()
            );
        }

        // SeaweedFS creates Unix sockets at fixed paths, and leaves them behind.
        for part in [
            "s3",
            "s3-grpc",
            "master-grpc",
            "volume-grpc",
            "filer",
            "filer-grpc",
        ] {
            for port in self.ports {
                _ = fs::remove_file(format!("/tmp/seaweedfs-{part}-{port}.sock"));
            }
        }
    }
}
