//! The way of a gRPC call to the fake runtime: it takes time, and may fail, hang or lose its answer.

use std::convert::Infallible;

use bytes::Bytes;
use cri::api::*;
use cri::{Channel, Cri, POD_UID_LABEL};
use futures::channel::{mpsc, oneshot};
use futures::stream::{self, Stream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::NODE;
use super::world::{Shared, World};

pub type Answer = Result<Vec<u8>, Status>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// Without effect.
    Fails,
    /// It has its effect, but the caller gets an error.
    LosesAnswer,
    /// By this many milliseconds.
    IsLate(u64),
}

pub struct Call {
    pub method: String,
    pub request: Bytes,
    pub pod: String,
    pub due: u64,
    pub fault: Option<Fault>,
    /// The name or ID that a call creates or starts. Such a call goes on when its caller has left.
    pub reserves: Option<String>,
    /// Its caller was killed, or has reason to give up.
    pub may_be_dropped: bool,
    /// The container whose exit ends this call before it is due.
    pub waits_for: Option<String>,
    pub reply: oneshot::Sender<Answer>,
}

impl Call {
    pub fn decode<M: Message + Default>(&self) -> M {
        M::decode(&self.request[..]).unwrap()
    }

    /// The container or sandbox that it is about: the first field of all such requests.
    pub fn id(&self) -> String {
        ContainerIdResponse::decode(&self.request[..]).map(|first| first.container_id).unwrap_or_default()
    }

    pub fn answer(self, answer: Answer) {
        let is_lost = self.fault == Some(Fault::LosesAnswer);
        let _ = self.reply.send(if is_lost { Err(Status::unavailable("connection reset")) } else { answer });
    }
}

impl World {
    /// The pod that a call is for, what it reserves, and how many milliseconds it takes.
    fn describe(&self, call: &Call) -> (Option<String>, Option<String>, u64) {
        let owner = || self.runtime.owner(&call.id());
        match call.method.as_str() {
            "RunPodSandbox" => {
                let metadata = call.decode::<RunPodSandboxRequest>().config.unwrap().metadata.unwrap();
                (Some(metadata.uid.clone()), Some(format!("{}_{}", metadata.uid, metadata.attempt)), 200)
            }
            "CreateContainer" => {
                let metadata = call.decode::<CreateContainerRequest>().config.unwrap().metadata.unwrap();
                (owner(), Some(format!("{:?}_{}_{}", owner(), metadata.name, metadata.attempt)), 30)
            }
            "StartContainer" => (owner(), Some(call.id()), 80),
            "StopPodSandbox" => (owner(), None, 60),
            "ListPodSandbox" => {
                let filter = call.decode::<ListPodSandboxRequest>().filter;
                (filter.and_then(|mut filter| filter.label_selector.remove(POD_UID_LABEL)), None, 1)
            }
            "ListContainers" => {
                let filter = call.decode::<ListContainersRequest>().filter;
                (filter.and_then(|mut filter| filter.label_selector.remove(POD_UID_LABEL)), None, 1)
            }
            "PullImage" => {
                let sandbox = call.decode::<PullImageRequest>().sandbox_config;
                (sandbox.and_then(|sandbox| Some(sandbox.metadata?.uid)), None, 500)
            }
            _ => (owner(), None, 1),
        }
    }

    fn draw_fault(&mut self, call: &Call) -> Option<Fault> {
        if let Some(next) = self.next_faults.iter().position(|(method, _)| *method == call.method) {
            return Some(self.next_faults.remove(next).1);
        }
        let subject = format!("{} {}", call.pod, call.method);
        (call.pod != NODE && self.roll(&subject, 100) < self.fault_percent).then(|| {
            match self.roll(&subject, 12) {
                0..4 => Fault::Fails,
                4..7 => Fault::LosesAnswer,
                7..11 => Fault::IsLate(self.roll(&subject, 8000)),
                _ => Fault::IsLate(300_000),
            }
        })
    }

    fn accept(&mut self, mut call: Call) {
        let (pod, reserves, takes) = self.describe(&call);
        call.pod = pod.unwrap_or_else(|| NODE.to_owned());
        self.check_call(&call);
        if self.now < self.runtime.down_until {
            return;
        }
        call.fault = self.draw_fault(&call);
        if let Some(fault) = call.fault {
            self.note(&call.pod, format!("{} {} {fault:?}", call.method, call.id()));
        }
        if reserves.is_some() && self.runtime.calls.iter().any(|other| other.reserves == reserves) {
            return call.answer(Err(Status::unknown("the name is reserved")));
        }
        let late = if let Some(Fault::IsLate(milliseconds)) = call.fault { milliseconds } else { 0 };
        (call.due, call.may_be_dropped) = (self.now + takes + late, late > 100_000);
        call.reserves = reserves.filter(|_| call.fault != Some(Fault::Fails));
        self.runtime.calls.push(call);
    }

    pub(super) fn advance_calls(&mut self) {
        while let Some(next) = self.runtime.calls.iter().position(|call| call.due <= self.now) {
            let call = self.runtime.calls.remove(next);
            if call.fault == Some(Fault::Fails) {
                call.answer(Err(Status::unknown("injected failure")));
            } else if !call.reply.is_canceled() {
                self.execute(call);
            } else if call.reserves.is_some() {
                if !call.may_be_dropped {
                    self.violate(
                        &call.pod,
                        format!("{} was cancelled, which can leave a shim behind", call.method),
                    );
                }
                self.execute(call);
            }
        }
    }

    /// The runtime's process is away for a while. Containers run on.
    pub fn restart_runtime(&mut self, milliseconds: u64) {
        self.note(NODE, format!("the runtime is down for {milliseconds} ms"));
        self.runtime.calls.clear();
        (self.runtime.down_until, self.runtime.events) = (self.now + milliseconds, None);
    }
}

fn response(messages: impl Stream<Item = Vec<u8>> + Send + 'static) -> http::Response<Body> {
    let frame = |message: Vec<u8>| {
        Frame::data(Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()))
    };
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from(0));
    let frames = messages.map(frame).chain(stream::iter([Frame::trailers(trailers)]));
    http::Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))))
}

async fn serve(world: Shared, request: http::Request<Body>) -> http::Response<Body> {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    let request = request.into_body().collect().await.unwrap().to_bytes().slice(5..);
    let (reply, answer) = oneshot::channel();
    {
        let mut world = world.lock();
        world.enter();
        if method == "Subscribe" && world.now >= world.runtime.down_until {
            let (sender, events) = mpsc::unbounded();
            // Commands have no processes here, so a subscription to their exits ends at once.
            if !String::from_utf8_lossy(&request).contains("event.container_id") {
                world.runtime.events = Some(sender);
            }
            return response(events);
        }
        let pod = String::new();
        world.accept(Call {
            method,
            request,
            pod,
            due: 0,
            fault: None,
            reserves: None,
            may_be_dropped: false,
            waits_for: None,
            reply,
        });
    }
    match answer.await.unwrap_or_else(|_| Err(Status::unavailable("connection refused"))) {
        Ok(message) => response(stream::iter([message])),
        Err(status) => status.into_http(),
    }
}

pub fn connect(world: Shared) -> Cri {
    let service = tower::service_fn(move |request| {
        let response = serve(world.clone(), request);
        async move { Ok::<_, tonic::transport::Error>(response.await) }
    });
    Cri::over(Channel::new(service), "simulated".into())
}
