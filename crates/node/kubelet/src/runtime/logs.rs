//! Container logs in CRI format. Each line has a timestamp, the stream, a partial/full tag and the text.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use component::inotify::Watcher;
use jiff::Timestamp;
use nix::sys::inotify::AddWatchFlags;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::mpsc;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Options {
    pub follow: bool,
    pub tail: Option<u64>,
    pub since: Option<Timestamp>,
    pub timestamps: bool,
    pub limit: Option<u64>,
    /// How long to wait for the first output of a container that has just started.
    pub first_output_timeout: Duration,
    /// Only this stream.
    pub stream: Option<&'static str>,
}

const CHUNK: usize = 32 << 10;
/// After it has sent lines, a follower lets the next ones gather for this long. Each round costs as much as a hundred lines.
const GATHER_FOR: Duration = Duration::from_millis(20);
/// How often a follower looks whether the container has exited, which causes no event on its log file.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The maximum length of an unterminated line.
const LINE_MAX: usize = 1 << 20;

/// One line of a log.
#[derive(Debug, PartialEq)]
pub struct Line<'a> {
    pub time: &'a str,
    pub stream: &'a str,
    pub partial: bool,
    pub text: &'a [u8],
}

/// Parses a line, given without its newline.
pub fn parse(line: &[u8]) -> Option<Line<'_>> {
    let mut parts = line.splitn(4, |b| *b == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let tags = parts.next()?;
    let text = parts.next().unwrap_or_default();
    if stream != "stdout" && stream != "stderr" {
        return None;
    }
    let partial = tags.split(|b| *b == b':').next() == Some(b"P");
    Some(Line { time, stream, partial, text })
}

/// Runtimes drop trailing zeros, but clients sort and cut times as text.
fn with_nanoseconds(time: &str) -> String {
    let (local, zone) = time.split_at(time.rfind(['Z', '+', '-']).unwrap_or(time.len()));
    let (seconds, fraction) = local.split_once('.').unwrap_or((local, ""));
    format!("{seconds}.{fraction:0<9}{zone}")
}

/// Filters and formats log lines.
struct Printer {
    options: Options,
    left: u64,
    /// Ends a tail, however fast the log grows.
    lines_left: u64,
    /// The previous line was partial.
    within: bool,
}

impl Printer {
    fn new(options: Options) -> Printer {
        let left = options.limit.unwrap_or(u64::MAX);
        let lines_left = options.tail.filter(|_| !options.follow).unwrap_or(u64::MAX);
        Printer { options, left, lines_left, within: false }
    }

    /// Appends the formatted line; returns false once the limit is reached.
    fn print(&mut self, raw: &[u8], out: &mut BytesMut) -> bool {
        if self.lines_left == 0 {
            return false;
        }
        self.lines_left -= 1;
        let Some(line) = parse(raw) else { return true };
        if self.options.stream.is_some_and(|s| s != line.stream) {
            return true;
        }
        if let Some(since) = self.options.since
            && line.time.parse::<Timestamp>().is_ok_and(|t| t < since)
        {
            return true;
        }
        let before = out.len();
        if self.options.timestamps && !self.within {
            out.extend_from_slice(with_nanoseconds(line.time).as_bytes());
            out.extend_from_slice(b" ");
        }
        out.extend_from_slice(line.text);
        if !line.partial {
            out.extend_from_slice(b"\n");
        }
        self.within = line.partial;
        let added = (out.len() - before) as u64;
        if added >= self.left {
            out.truncate(before + self.left as usize);
            self.left = 0;
            return false;
        }
        self.left -= added;
        true
    }
}

/// Where the last `lines` complete lines of a file begin.
async fn tail_start(file: &mut File, lines: u64) -> std::io::Result<u64> {
    let size = file.seek(SeekFrom::End(0)).await?;
    let mut found = 0u64;
    let mut end = size;
    let mut block = vec![0u8; CHUNK];
    while end > 0 {
        let start = end.saturating_sub(CHUNK as u64);
        let n = (end - start) as usize;
        file.seek(SeekFrom::Start(start)).await?;
        file.read_exact(&mut block[..n]).await?;
        for (i, byte) in block[..n].iter().enumerate().rev() {
            let at = start + i as u64;
            if *byte == b'\n' {
                found += 1;
                if found > lines {
                    return Ok(at + 1);
                }
            }
        }
        end = start;
    }
    Ok(0)
}

/// The tail of a container's log, limited to `lines` and `bytes`.
pub async fn tail_text(path: &str, lines: usize, bytes: usize) -> Option<Vec<u8>> {
    let mut file = File::open(path).await.ok()?;
    let start = tail_start(&mut file, lines as u64).await.ok()?;
    let start = start.max(file.metadata().await.ok()?.len().saturating_sub(LINE_MAX as u64));
    file.seek(SeekFrom::Start(start)).await.ok()?;
    let mut raw = Vec::new();
    file.take(LINE_MAX as u64).read_to_end(&mut raw).await.ok()?;
    let mut printer = Printer::new(Options::default());
    let mut out = BytesMut::new();
    for line in raw.split(|b| *b == b'\n').filter(|l| !l.is_empty()) {
        printer.print(line, &mut out);
    }
    let cut = out.len().saturating_sub(bytes);
    Some(out[cut..].to_vec())
}

/// Streams a log into `sink` until EOF or, when following, until the container exits.
pub async fn send(
    path: PathBuf,
    options: Options,
    is_running: impl Fn() -> bool,
    sink: mpsc::Sender<Result<Bytes, std::io::Error>>,
) {
    let result = tokio::select! {
        result = read(&path, options, is_running, &sink) => result,
        // The client has disconnected.
        _ = sink.closed() => return,
    };
    if let Err(error) = result {
        let _ = sink.send(Err(error)).await;
    }
}

async fn read(
    path: &Path,
    options: Options,
    is_running: impl Fn() -> bool,
    sink: &mpsc::Sender<Result<Bytes, std::io::Error>>,
) -> std::io::Result<()> {
    // Watch first: what is written between reading and watching must not be missed.
    let watchers = options.follow.then(|| Watchers::new(path)).transpose()?;
    let mut file = File::open(path).await?;
    if !options.first_output_timeout.is_zero() && file.metadata().await?.len() == 0 {
        // The runtime writes a container's output to the log with a short delay.
        wait_for_output(path, &file, options.first_output_timeout).await?;
    }
    if let Some(lines) = options.tail {
        let start = tail_start(&mut file, lines).await?;
        file.seek(SeekFrom::Start(start)).await?;
    }
    let mut printer = Printer::new(options.clone());
    let mut pending = BytesMut::new();
    let mut may_be_rotated = true;
    loop {
        // Whether the container still runs is checked before its log is read to the end.
        let over = !is_running();
        if !drain(&mut file, &mut pending, &mut printer, sink).await? {
            return Ok(());
        }
        let Some(watchers) = watchers.as_ref().filter(|_| !over) else { return Ok(()) };

        if may_be_rotated && rotated(path, &file).await {
            if let Ok(fresh) = File::open(path).await {
                drain(&mut file, &mut pending, &mut printer, sink).await?;
                file = fresh;
                let _ = watchers.file.add(path, AddWatchFlags::IN_MODIFY);
            }
            continue;
        }

        tokio::time::sleep(GATHER_FOR).await;
        may_be_rotated = tokio::select! {
            biased;
            () = watchers.directory.changed() => true,
            () = watchers.file.changed() => false,
            () = tokio::time::sleep(POLL_EVERY) => true,
        };
    }
}

async fn wait_for_output(path: &Path, file: &File, first_output_timeout: Duration) -> std::io::Result<()> {
    let watcher = Watcher::new()?;
    watcher.add(path, AddWatchFlags::IN_MODIFY)?;
    if file.metadata().await?.len() == 0 {
        let _ = tokio::time::timeout(first_output_timeout, watcher.changed()).await;
    }
    Ok(())
}

struct Watchers {
    file: Watcher,
    /// Tells of the new file after a rotation.
    directory: Watcher,
}

impl Watchers {
    fn new(path: &Path) -> std::io::Result<Watchers> {
        let watchers = Watchers { file: Watcher::new()?, directory: Watcher::new()? };
        watchers.file.add(path, AddWatchFlags::IN_MODIFY)?;
        if let Some(directory) = path.parent() {
            watchers.directory.add(directory, AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO)?;
        }
        Ok(watchers)
    }
}

async fn rotated(path: &Path, file: &File) -> bool {
    use std::os::unix::fs::MetadataExt;
    match (tokio::fs::metadata(path).await, file.metadata().await) {
        (Ok(named), Ok(open)) => named.ino() != open.ino(),
        _ => false,
    }
}

/// Sends all available complete lines; returns false once the limit is reached.
async fn drain(
    file: &mut File,
    pending: &mut BytesMut,
    printer: &mut Printer,
    sink: &mpsc::Sender<Result<Bytes, std::io::Error>>,
) -> std::io::Result<bool> {
    loop {
        pending.reserve(CHUNK);
        let n = file.read_buf(pending).await?;
        let mut out = BytesMut::with_capacity(pending.len());
        let (mut more, mut begin) = (true, 0);
        while more && let Some(length) = memchr::memchr(b'\n', &pending[begin..]) {
            more = printer.print(&pending[begin..begin + length], &mut out);
            begin += length + 1;
        }

        pending.advance(begin);
        if pending.len() > LINE_MAX {
            pending.clear();
        }
        if !out.is_empty() && sink.send(Ok(out.freeze())).await.is_err() {
            return Ok(false);
        }
        if !more {
            return Ok(false);
        }
        // Only the end of the file leaves room in the buffer.
        if n < CHUNK {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "2026-01-01T00:00:00.1Z stdout P ab\n2026-01-01T00:00:00.2Z stdout F c\n2026-01-01T00:00:01Z stderr F err\n2026-01-01T00:00:02Z stdout F last\n";

    async fn show(options: Options) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, LOG).unwrap();
        let (sink, mut source) = mpsc::channel(8);
        send(path, options, || false, sink).await;
        let mut all = Vec::new();
        while let Some(part) = source.recv().await {
            all.extend(part.unwrap());
        }
        String::from_utf8(all).unwrap()
    }

    #[tokio::test]
    async fn log_options_select_and_format_lines() {
        for (options, want) in [
            (Options::default(), "abc\nerr\nlast\n"),
            (Options { tail: Some(1), ..Options::default() }, "last\n"),
            (Options { tail: Some(0), ..Options::default() }, ""),
            (Options { tail: Some(99), ..Options::default() }, "abc\nerr\nlast\n"),
            (Options { limit: Some(5), ..Options::default() }, "abc\ne"),
            (Options { stream: Some("stderr"), ..Options::default() }, "err\n"),
            (
                Options { timestamps: true, tail: Some(1), ..Options::default() },
                "2026-01-01T00:00:02.000000000Z last\n",
            ),
            (
                Options { since: Some("2026-01-01T00:00:01Z".parse().unwrap()), ..Options::default() },
                "err\nlast\n",
            ),
        ] {
            assert_eq!(show(options.clone()).await, want, "{options:?}");
        }
    }

    #[tokio::test]
    async fn a_line_that_is_being_written_does_not_count_for_the_tail() {
        let log = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&log, "a\nb\nc").unwrap();
        let mut file = File::open(&log).await.unwrap();
        for (lines, start) in [(0, 4), (1, 2), (2, 0)] {
            assert_eq!(tail_start(&mut file, lines).await.unwrap(), start);
        }
    }

    #[tokio::test]
    async fn a_follower_gets_every_line_once_across_rotations() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        let append = |text: &str| {
            let mut log = std::fs::File::options().create(true).append(true).open(&path).unwrap();
            std::io::Write::write_all(&mut log, format!("2026-01-01T00:00:00Z stdout F {text}\n").as_bytes())
                .unwrap();
        };
        append("first");

        let (sink, mut source) = mpsc::channel(1);
        tokio::spawn(send(path.clone(), Options { follow: true, ..Options::default() }, || true, sink));
        let mut expect = async |wanted: &str| {
            let mut received = Vec::new();
            while received.len() < wanted.len() {
                let part = tokio::time::timeout(Duration::from_secs(60), source.recv()).await;
                received.extend(part.unwrap().unwrap().unwrap());
            }
            assert_eq!(String::from_utf8(received).unwrap(), wanted);
        };
        expect("first\n").await;

        for round in 0..3 {
            append("alone");
            expect("alone\n").await;

            append("before");
            std::fs::rename(&path, directory.path().join(format!("0.log.{round}"))).unwrap();
            append("after");
            expect("before\nafter\n").await;
        }
    }

    fn long_lines(count: usize) -> String {
        format!("2026-01-01T00:00:00Z stdout F {}\n", "x".repeat(16 << 10)).repeat(count)
    }

    #[tokio::test]
    async fn the_tail_of_long_lines_ends_with_the_last_words() {
        let log = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&log, long_lines(80) + LOG).unwrap();
        assert_eq!(tail_text(log.path().to_str().unwrap(), 80, 5).await.unwrap(), b"last\n");
    }

    #[tokio::test]
    async fn a_tail_does_not_grow_while_it_is_sent() {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut log, long_lines(50).as_bytes()).unwrap();
        let (sink, mut source) = mpsc::channel(1);
        tokio::spawn(send(
            log.path().into(),
            Options { tail: Some(40), ..Options::default() },
            || false,
            sink,
        ));
        let mut all = source.recv().await.unwrap().unwrap().to_vec();
        std::io::Write::write_all(&mut log, LOG.as_bytes()).unwrap();
        while let Some(part) = source.recv().await {
            all.extend(part.unwrap());
        }
        assert_eq!(String::from_utf8(all).unwrap().lines().count(), 40);
    }
}
