//! A worker's answers to a server that reads from its node: file by file, or as tar archives.

use std::collections::HashMap;
use std::io::{self, Write};

use crate::capture::{Capture, Receiver};
use crate::content::{self, Outcome};
use crate::listing::{Entry, Kind, Listing};
use crate::pack::Packer;
use crate::protocol::{Connection, Message, Report, unexpected};
use crate::source::explain_torn;
use crate::tracked::Tracked;
use crate::wire::write_number;
use crate::{checksums, stamp};

/// Serves a [`crate::source::Source`] until that closes the connection.
pub fn serve_files(mut capture: Capture<'_>) -> io::Result<()> {
    let connection = capture.connection;
    let in_use = !capture.users.cgroups()?.is_empty();
    connection.send(&Message::Opened { in_use, has_hooks: capture.users.has_hooks()? })?;
    send_changes(connection, |receiver| capture.catch_up(receiver).map(|()| Report::default()))?;

    while let Some(request) = connection.next_request()? {
        match request {
            Message::CatchUp => {
                send_changes(connection, |receiver| capture.catch_up(receiver).map(|()| Report::default()))?;
            }
            Message::Stage { root } => {
                let root = capture.roots.get_mut(root).ok_or_else(unexpected)?;
                connection
                    .receive_records()?
                    .iter()
                    .try_for_each(|record| root.stage(record, capture.proceed))?;
                connection.send(&Message::End(Report::default()))?;
            }
            Message::Capture { copies } => {
                send_changes(connection, |receiver| capture.capture(copies, receiver))?
            }
            Message::FetchChecksums { root } => {
                let root = capture.roots.get_mut(root).ok_or_else(unexpected)?;
                checksums::answer(connection, capture.proceed, |record, sink| {
                    root.fetch(record, |file| content::read_file(file, record.length, sink))
                })?;
            }
            Message::Fetch { root } => {
                send_files(connection, capture.roots.get_mut(root).ok_or_else(unexpected)?)?
            }
            Message::Release => {
                let mut report = Report { inconsistent: capture.uncopied(), ..Report::default() };
                capture.release(&mut report)?;
                connection.send(&Message::End(report))?;
            }
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}

pub fn send_changes(
    connection: &Connection,
    produce: impl FnOnce(Receiver<'_>) -> io::Result<Report>,
) -> io::Result<()> {
    let mut out = connection.archive_writer();
    let report = produce(&mut |root, change| {
        write_number(&mut out, root as u64)?;
        change.write(&mut out)
    })?;
    out.flush()?;
    connection.send(&Message::End(report))
}

fn send_files(connection: &Connection, root: &mut Tracked) -> io::Result<()> {
    let records = connection.receive_records()?;
    connection.send_archive(|out| {
        for record in &records {
            content::send(out, |sink| {
                root.fetch(record, |file| content::read_file(file, record.length, sink))
            })?;
        }
        Ok(())
    })
}

/// Sends an archive of each root, except of those whose fingerprint is `known`.
///
/// An archive cannot be corrected once it is sent, so as many files as fit get a copy first.
pub fn send_archives(mut capture: Capture<'_>, known: &[u64]) -> io::Result<()> {
    let connection = capture.connection;
    let mut listings = vec![Listing::default(); capture.roots.len()];
    collect(&mut listings, |receiver| capture.catch_up(receiver))?;

    let in_use = !capture.users.cgroups()?.is_empty();
    for (root, listing) in capture.roots.iter_mut().zip(&listings) {
        if in_use && !known.contains(&fingerprint(listing)) {
            let mut files: Vec<usize> = listing.files().map(|(position, _)| position).collect();
            listing.busiest_first(&mut files);
            files.iter().try_for_each(|position| root.stage(&listing.records[*position], capture.proceed))?;
        }
    }
    let captured = collect(&mut listings, |receiver| capture.capture(true, receiver))?;

    for (number, listing) in listings.iter().enumerate() {
        let fingerprint = fingerprint(listing);
        connection.send(&Message::Begin { bytes: listing.room(), fingerprint: Some(fingerprint) })?;

        let mut report = captured.clone();
        report.notes.extend(listing.notes.iter().cloned());
        if !known.contains(&fingerprint)
            && let Some((path, outcome)) =
                pack(&mut capture.roots[number], listing, connection.archive_writer())?
        {
            report.inconsistent.get_or_insert_with(|| explain_torn(path, outcome, capture.uncopied()));
        }
        if number + 1 == listings.len() {
            capture.release(&mut report)?;
        }
        connection.send(&Message::End(report))?;
    }
    Ok(())
}

fn collect<T>(
    listings: &mut [Listing],
    produce: impl FnOnce(Receiver<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let produced = produce(&mut |root, change| {
        listings[root].apply(change);
        Ok(())
    })?;
    listings.iter_mut().try_for_each(Listing::settle)?;
    Ok(produced)
}

fn fingerprint(listing: &Listing) -> u64 {
    listing
        .records
        .iter()
        .fold(0, |before, record| stamp::hash((before, &record.entry, record.identity, record.version)))
}

/// Returns the first file that is not as listed.
fn pack<'a>(
    root: &mut Tracked,
    listing: &'a Listing,
    out: impl Write,
) -> io::Result<Option<(&'a [u8], Outcome)>> {
    let mut packer = Packer::new(out);
    let mut first_names: HashMap<u64, &[u8]> = HashMap::new();
    let mut torn = None;
    for record in &listing.records {
        if !record.is_file() {
            packer.add(&record.entry, None)?;
        } else if let Some(first) = first_names.get(&record.identity) {
            packer.add(&Entry { kind: Kind::HardLink(first.to_vec()), ..record.entry.clone() }, None)?;
        } else {
            let outcome =
                root.fetch(record, |file| packer.add(&record.entry, Some(file)).map(|()| Outcome::Intact))?;
            if outcome != Outcome::Lost && record.is_linked {
                first_names.insert(record.identity, record.path());
            }
            if outcome != Outcome::Intact {
                torn.get_or_insert((record.path(), outcome));
            }
        }
    }
    packer.finish()?;
    Ok(torn)
}
