//! Finds the parts of a table that nftables refuses. A transaction is all or nothing, so one such part would keep the
//! rules of all other owners from the kernel.

use std::io;

use crate::command::check;
use crate::table::Table;

/// The owners whose parts nftables refuses even alone, with its complaints. Changes nothing in the kernel.
/// The search halves the table, so each such part costs about twice the logarithm of the parts' number in runs of `nft`.
///
/// No owner is blamed for what also fails without any part, or only fails for all parts together.
pub async fn refused_parts(table: &Table) -> Vec<(String, io::Error)> {
    if check_parts(table, &[]).await.is_err() {
        return vec![];
    }

    let owners: Vec<&str> = table.owners().collect();
    let (mut suspects, mut refused) = (vec![owners.as_slice()], vec![]);
    while let Some(group) = suspects.pop() {
        match (check_parts(table, group).await, group) {
            (Ok(()), _) | (_, []) => {}
            (Err(error), [owner]) => refused.push(((*owner).to_owned(), error)),
            (Err(_), _) => suspects.extend(group.chunks(group.len().div_ceil(2))),
        }
    }

    // A failure of the machine that began during the search is no owner's fault.
    if !refused.is_empty() && check_parts(table, &[]).await.is_err() {
        return vec![];
    }
    refused
}

async fn check_parts(table: &Table, owners: &[&str]) -> io::Result<()> {
    check(&table.only(owners).full().concat()).await
}
