//! One machine's part of the application, with a client that keeps writing rows to its database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

use crate::machine::Machine;
use crate::owner::wire;
use crate::waiting::until;

const PAUSE_BETWEEN_ROWS: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
pub struct Row {
    number: u64,
    pub acknowledged: Timestamp,
}

pub struct Shop {
    /// The machine that the pods prefer.
    node: &'static str,
    /// The address of the machine through which the clients reach the pods.
    entrance: String,
    port: u16,
    rows: Arc<Mutex<Vec<Row>>>,
}

impl Shop {
    pub fn new(node: &Machine, port: u16, entrance: &Machine) -> Shop {
        Shop { node: node.name, entrance: entrance.address.clone(), port, rows: Arc::default() }
    }

    pub fn manifests(&self) -> String {
        include_str!("shop.yaml")
            .replace("NODE", self.node)
            .replace("nodePort: PORT", &format!("nodePort: {}", self.port))
    }

    fn database(&self) -> String {
        format!("{}:{}", self.entrance, self.port)
    }

    fn query(&self, sql: &str) -> String {
        until(sql, || wire::query(&self.database(), sql).map_err(|error| format!("{error:#}")))
    }

    /// Writes until the shop is dropped.
    pub fn start_writing(&self) {
        self.query("create table if not exists numbers (number bigint primary key)");

        let (database, rows) = (self.database(), Arc::downgrade(&self.rows));
        std::thread::spawn(move || {
            for number in 1..u64::MAX {
                let Some(rows) = rows.upgrade() else { return };
                if wire::query(&database, &format!("insert into numbers values ({number})")).is_ok() {
                    rows.lock().push(Row { number, acknowledged: Timestamp::now() });
                }
                std::thread::sleep(PAUSE_BETWEEN_ROWS);
            }
        });
    }

    pub fn acknowledged(&self) -> Vec<Row> {
        self.rows.lock().clone()
    }

    /// The acknowledged rows that the database lacks, the oldest first.
    pub fn lost_rows(&self) -> Vec<Row> {
        let mut rows = self.acknowledged();
        let listed = self.query("select number from numbers");
        let found: BTreeSet<u64> = listed.lines().map(|line| line.parse().expect("a number")).collect();

        rows.retain(|row| !found.contains(&row.number));
        rows
    }

    /// The page that a visitor gets from the Ingress proxy of `server`.
    pub fn page(&self, server: &Machine) -> Result<String, String> {
        let host = format!("{}.example.test", self.node);
        let page =
            wire::get(&format!("{}:80", server.address), &host, "/").map_err(|error| format!("{error:#}"))?;
        if page.ends_with(" rows\n") { Ok(page) } else { Err(page) }
    }
}
