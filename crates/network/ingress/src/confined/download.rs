//! A response's body on its way to the client.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::{Either, Full};
use tokio::time::{Sleep, sleep};

use crate::config::options::Pace;
use crate::config::rates::Slot;
use crate::confined::access_log::Line;
use crate::confined::pool::Returning;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub struct Body {
    source: Either<Full<Bytes>, Returning>,
    /// The endpoint that it comes from.
    pub endpoint: Option<SocketAddr>,
    watch: Option<Box<Watch>>,
}

/// What only some responses need.
#[derive(Default)]
pub struct Watch {
    /// How long the endpoint may send nothing.
    pub silence: Option<Duration>,
    pub pace: Option<Pace>,
    pub slot: Option<Slot>,
    pub line: Option<Box<Line>>,
    sent: u64,
    silent: Option<Pin<Box<Sleep>>>,
    /// Data that waits for its time.
    held: Bytes,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Body {
    pub fn of(text: impl Into<Bytes>) -> Body {
        Body { source: Either::Left(Full::new(text.into())), endpoint: None, watch: None }
    }

    pub fn from_endpoint(body: Returning, endpoint: SocketAddr) -> Body {
        Body { source: Either::Right(body), endpoint: Some(endpoint), watch: None }
    }

    pub fn watch(&mut self) -> &mut Watch {
        self.watch.get_or_insert_default()
    }

    fn held(&self) -> u64 {
        self.watch.as_ref().map_or(0, |watch| watch.held.len() as u64)
    }
}

impl Watch {
    /// The next piece of the held data, a tenth of a second's worth if it is paced.
    fn release(&mut self, context: &mut Context<'_>) -> Poll<Bytes> {
        let mut length = self.held.len() as u64;
        match self.pace {
            Some(Pace { after, .. }) if self.sent < after => length = length.min(after - self.sent),
            Some(Pace { bytes_per_second, .. }) => {
                length = length.min(bytes_per_second.div_ceil(10));
                let time = Duration::from_secs_f64(length as f64 / bytes_per_second as f64);
                ready!(self.pause.get_or_insert_with(|| Box::pin(sleep(time))).as_mut().poll(context));
                self.pause = None;
            }
            None => {}
        }
        self.sent += length;
        if let Some(line) = &mut self.line {
            line.bytes = self.sent;
        }
        Poll::Ready(self.held.split_to(length as usize))
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Body { source, watch, .. } = &mut *self;
        let Some(watch) = watch else { return Pin::new(source).poll_frame(context) };
        while watch.held.is_empty() {
            let Poll::Ready(frame) = Pin::new(&mut *source).poll_frame(context) else {
                let Some(limit) = watch.silence else { return Poll::Pending };
                ready!(watch.silent.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(context));
                return Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())));
            };
            watch.silent = None;
            match frame {
                Some(Ok(frame)) if frame.is_data() => watch.held = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        watch.release(context).map(|data| Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream() && self.held() == 0
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.source.size_hint().exact();
        exact.map_or_else(SizeHint::default, |length| SizeHint::with_exact(length + self.held()))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paced_body_arrives_whole_at_its_speed() {
        let mut body = Body::of(vec![7; 5000]);
        body.watch().pace = Some(Pace { bytes_per_second: 1000, after: 2000 });
        let began = tokio::time::Instant::now();
        assert_eq!(body.collect().await.unwrap().to_bytes(), vec![7; 5000]);
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
