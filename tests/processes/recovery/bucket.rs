//! The continuous backup in a bucket that is slow, fails or lacks features. `tests/interop` has real services.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use parking_lot::Mutex;

use crate::support::{self, Cluster, Ran, problems, run, wait_for};

/// What the bucket does with a request.
enum Treatment {
    Serve,
    Fail(u16, &'static str),
    /// Answers an upload only after this long, like a proxy that has buffered it.
    Delay(Duration),
    /// Sends 20 bytes at a time, and closes the connection after 200.
    Trickle,
    Overwrite,
}

/// Chooses by the request line and the headers, in lower case.
type Rule = Box<dyn FnMut(&str) -> Treatment + Send>;

/// As much of S3 as a server needs. Like a bucket with Object Lock, it demands a checksum.
struct Bucket {
    endpoint: String,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    rule: Mutex<Rule>,
    /// Holds `.aws/credentials`.
    home: tempfile::TempDir,
}

impl Bucket {
    fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let home = tempfile::tempdir().expect("a directory");
        fs::create_dir(home.path().join(".aws")).expect("create");
        let profiles = "[default]\naws_access_key_id = key\naws_secret_access_key = secret\n";
        fs::write(home.path().join(".aws/credentials"), profiles).expect("write");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let bucket = Arc::new(Self {
            endpoint,
            objects: Mutex::default(),
            rule: Mutex::new(Box::new(|_| Treatment::Serve)),
            home,
        });
        let serving = bucket.clone();
        thread::spawn(move || {
            for (socket, bucket) in listener.incoming().flatten().zip(std::iter::repeat(serving)) {
                thread::spawn(move || bucket.serve(socket));
            }
        });
        bucket
    }

    fn set_rule(&self, rule: impl FnMut(&str) -> Treatment + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }

    fn serve(&self, mut socket: TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(socket.try_clone()?);
        let mut head = String::new();
        while reader.read_line(&mut head)? > 2 {}
        let head = head.to_lowercase().replace("%2f", "/");
        let after = |start: &str| head.split_once(start).and_then(|(_, rest)| rest.split([' ', '&', '\r']).next());
        let number = |start| after(start).and_then(|text| text.trim_end_matches('-').parse::<usize>().ok());
        let mut body = vec![0; number("content-length: ").unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let treatment = self.rule.lock()(&head);
        let key = after(" /bucket/").unwrap_or("");
        let mut range = String::new();
        if let Treatment::Delay(delay) = treatment {
            socket.set_read_timeout(Some(delay))?;
            // A read ends sooner only if the client gives up.
            if socket.read(&mut [0]).is_ok() {
                return Ok(());
            }
        }
        let error =
            |status, code| (status, format!("<Error><Code>{code}</Code><Message>No.</Message></Error>").into_bytes());
        let mut objects = self.objects.lock();
        let (status, body) = match (&treatment, head.split(' ').next()) {
            (Treatment::Fail(status, code), _) => error(*status, *code),
            (_, Some("put")) if !head.contains("content-md5;") => error(400, "InvalidRequest"),
            (Treatment::Serve, Some("put")) if head.contains("if-none-match") && objects.contains_key(key) => {
                error(412, "PreconditionFailed")
            }
            (_, Some("put")) => {
                objects.insert(key.to_owned(), body);
                (200, Vec::new())
            }
            (_, Some("post")) => error(403, "AccessDenied"),
            _ if head.contains("list-type") => (200, listing(&objects, after("prefix=")).into_bytes()),
            _ => match (objects.get(key), number("range: bytes=")) {
                (None, _) => error(404, "NoSuchKey"),
                (Some(object), None) => (200, object.clone()),
                (Some(object), Some(start)) => {
                    range = format!("Content-Range: bytes {start}-{}/{}\r\n", object.len() - 1, object.len());
                    (206, object[start..].to_vec())
                }
            },
        };
        drop(objects);
        let headers = "Connection: close\r\nETag: \"1\"\r\nLast-Modified: Tue, 01 Jan 2030 00:00:00 GMT";
        write!(socket, "HTTP/1.1 {status} \r\n{headers}\r\n{range}Content-Length: {}\r\n\r\n", body.len())?;
        match treatment {
            Treatment::Trickle => body.chunks(20).take(10).try_for_each(|piece| {
                thread::sleep(Duration::from_millis(100));
                socket.write_all(piece)
            }),
            _ => socket.write_all(&body),
        }
    }

    fn environment(&self) -> [(&str, &str); 5] {
        [
            ("RESTANTE_OBJECT_STORE", "s3://bucket"),
            ("RESTANTE_OBJECT_STORE_ENDPOINT", &self.endpoint),
            ("HOME", self.home.path().to_str().expect("a path")),
            ("NO_PROXY", "127.0.0.1"),
            ("AWS_TIMEOUT", "500ms"),
        ]
    }

    /// Starts a server, and waits until its backup has a job in the log.
    fn back_up_a_job(&self) -> Cluster {
        let mut cluster = Cluster::prepare(1);
        self.environment().iter().for_each(|(name, value)| cluster.set_environment(name, value));
        cluster.start_all();
        wait_for("a snapshot", || self.objects.lock().keys().any(|key| key.contains("/manifests/")).then_some(()));
        cluster.run(&["queue", "create", "jobs"]).ok();
        cluster.run(&["queue", "send", "jobs", "job"]).ok();
        assert!(cluster.stop(0).success());
        cluster
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        run(support::restante().envs(self.environment()).current_dir(self.home.path()).args(arguments))
    }

    fn assert_job_is_restored(&self) {
        let report = self.run(&["restore", "--data", "restored"]).ok();
        assert!(report.contains("1 pending message"), "{report}");
    }
}

/// Lists the objects below `prefix`, or without one the directory of the only cluster. It ignores `start-after`.
fn listing(objects: &BTreeMap<String, Vec<u8>>, prefix: Option<&str>) -> String {
    let row = |(key, object): (&String, &Vec<u8>)| {
        let size = object.len();
        format!(
            "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
        )
    };
    let directory = |key: &String| format!("<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>", &key[..33]);
    let rows: String = match prefix {
        Some(prefix) => objects.iter().rev().filter(|(key, _)| key.starts_with(prefix)).map(row).collect(),
        None => objects.keys().take(1).map(directory).collect(),
    };
    format!("<ListBucketResult>{rows}</ListBucketResult>")
}

#[test]
fn transfers_that_outlast_the_timeout_complete() {
    let bucket = Bucket::start();
    bucket.set_rule(|head| match head.contains("/snapshots/0") {
        true if head.starts_with("put") => Treatment::Delay(Duration::from_millis(700)),
        true => Treatment::Trickle,
        false => Treatment::Serve,
    });
    bucket.back_up_a_job();
    bucket.assert_job_is_restored();
}

#[test]
fn restore_outlasts_a_brief_error() {
    let bucket = Bucket::start();
    let mut errors = 0..8;
    bucket.back_up_a_job();
    bucket.set_rule(move |head| match head.contains("/log/0") && errors.next().is_some() {
        true => Treatment::Fail(503, "SlowDown"),
        false => Treatment::Serve,
    });
    bucket.assert_job_is_restored();
}

#[test]
fn errors_name_the_setting_to_check() {
    let bucket = Bucket::start();
    let mut cluster = bucket.back_up_a_job();
    cluster.start_server(0);
    cluster.wait_until("the denied delete", |status| status["problems"].to_string().contains("Check the credentials"));
    for (status, code, advice) in [
        (403, "SignatureDoesNotMatch", "Check the credentials"),
        (400, "ExpiredToken", "Check the credentials"),
        (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
        (301, "PermanentRedirect", "AWS_REGION"),
        (404, "NoSuchBucket", "Create the bucket"),
    ] {
        bucket.set_rule(move |_| Treatment::Fail(status, code));
        bucket.run(&["object-store", "list"]).fails(1, advice);
    }
}

#[test]
fn store_without_conditional_writes_works_and_is_reported() {
    for refuses in [false, true] {
        let bucket = Bucket::start();
        bucket.set_rule(move |head| match refuses && head.contains("if-none-match") {
            true => Treatment::Fail(501, "NotImplemented"),
            false => Treatment::Overwrite,
        });
        let mut cluster = bucket.back_up_a_job();
        bucket.assert_job_is_restored();
        cluster.start_server(0);
        cluster.wait_until("the risk is named", |status| problems(status).contains("no conditional writes"));
    }
}
