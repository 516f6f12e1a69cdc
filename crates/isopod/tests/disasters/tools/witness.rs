//! A server at the switch that the applications' scripts call. No restore reaches it, and it outlasts every pod.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// As in the scripts in `files`.
const ADDRESS: &str = "192.0.2.1:8098";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Witness {
    /// The first report of a database about a site with an older schema, such as `release-3-has-met-schema-7`.
    pub older_site: Mutex<Option<String>>,
    /// How many more tables a slow release migrates, at one a second.
    pub tables_left: Mutex<u32>,
}

impl Witness {
    /// The witness answers until the test's process ends.
    pub fn start() -> Arc<Witness> {
        let listener = TcpListener::bind(ADDRESS).expect("listen at the switch");
        let witness = Arc::new(Witness::default());

        let serving = Arc::clone(&witness);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A pod may end in the middle of its request.
                let _ = serving.answer(&stream);
            }
        });
        witness
    }

    fn answer(&self, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();

        let mut status = 404;
        if let Some(report) = path.strip_prefix("/older-site/") {
            self.older_site.lock().get_or_insert(report.to_owned());
            status = 200;
        } else if path == "/next-table" && self.take_table() {
            status = 200;
        }
        stream.write_all(format!("HTTP/1.0 {status} -\r\n\r\n").as_bytes())
    }

    fn take_table(&self) -> bool {
        let mut left = self.tables_left.lock();
        left.checked_sub(1).map(|rest| *left = rest).is_some()
    }
}
