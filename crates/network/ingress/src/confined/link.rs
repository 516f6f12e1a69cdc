//! An HTTP/1 connection to an endpoint, which the request that uses it drives.
//!
//! hyper's connection is a future that exchanges messages with the request through channels. In a task of its own, each
//! message would cost a turn of the scheduler, and each chunk of a response a write to the client. The connection's task
//! therefore only does what no request waits for, such as finishing an upload or noticing that the endpoint has hung up.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

type Connection = Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

/// Who polls the connection next.
enum Driver {
    OwnTask,
    /// A request that is running, and need not be woken.
    Running,
    Waiting(Waker),
}

struct Schedule {
    /// Whether the connection was woken since it was last polled.
    is_due: bool,
    driver: Driver,
    own_task: Waker,
}

impl Schedule {
    fn wake_driver(&self) {
        match &self.driver {
            Driver::OwnTask => self.own_task.wake_by_ref(),
            Driver::Running => {}
            Driver::Waiting(request) => request.wake_by_ref(),
        }
    }
}

/// The connection's waker, whoever polls it.
struct Signal(Mutex<Schedule>);

impl Wake for Signal {
    fn wake(self: Arc<Signal>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Signal>) {
        let mut schedule = self.0.lock();
        schedule.is_due = true;
        schedule.wake_driver();
    }
}

pub struct Link {
    /// `None` once it has ended.
    connection: Mutex<Option<Connection>>,
    signal: Arc<Signal>,
    waker: Waker,
}

impl Link {
    /// The caller has to spawn [`Link::run`].
    pub fn new(connection: Connection) -> Arc<Link> {
        let schedule = Schedule { is_due: true, driver: Driver::OwnTask, own_task: Waker::noop().clone() };
        let signal = Arc::new(Signal(Mutex::new(schedule)));
        Arc::new(Link { connection: Mutex::new(Some(connection)), waker: signal.clone().into(), signal })
    }

    /// The connection's own task, which ends with it.
    pub async fn run(self: Arc<Link>) {
        poll_fn(|context| {
            self.signal.0.lock().own_task.clone_from(context.waker());

            // A request may have taken over since this task was woken, and this may have read its response.
            if self.advance()
                && let Driver::Waiting(request) = &self.signal.0.lock().driver
            {
                request.wake_by_ref();
            }
            if self.connection.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await
    }

    /// Relieves the connection's own task, which must be on the same thread, until the result is dropped.
    pub fn take_over(&self) -> Driving<'_> {
        self.hand_to(Driver::Running);
        Driving(self)
    }

    fn hand_to(&self, driver: Driver) {
        let mut schedule = self.signal.0.lock();
        schedule.driver = driver;
        if schedule.is_due {
            schedule.wake_driver();
        }
    }

    /// Polls the connection if that is due, and returns whether it was.
    fn advance(&self) -> bool {
        if !std::mem::take(&mut self.signal.0.lock().is_due) {
            return false;
        }

        let mut connection = self.connection.lock();
        let mut context = Context::from_waker(&self.waker);
        // hyper reports errors to the request or its body.
        if connection.take_if(|connection| connection.as_mut().poll(&mut context).is_ready()).is_some() {
            self.signal.0.lock().own_task.wake_by_ref();
        }
        true
    }
}

pub struct Driving<'a>(&'a Link);

impl Driving<'_> {
    /// Drives the connection until `response`, which must depend on nothing else, is ready.
    pub fn poll_response<F: Future>(&self, response: Pin<&mut F>, context: &Context<'_>) -> Poll<F::Output> {
        self.0.hand_to(Driver::Running);
        self.0.advance();

        // Without a waker, the response must not be put off because the task has used up its turn.
        let outcome = pin!(unconstrained(response)).poll(&mut Context::from_waker(Waker::noop()));
        if outcome.is_pending() {
            self.0.hand_to(Driver::Waiting(context.waker().clone()));
        }
        outcome
    }

    /// Takes a frame of a body with `poll`, and has the connection provide the next one if it has arrived.
    pub fn poll_frame<T>(
        self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
        context: &mut Context<'_>,
    ) -> Poll<T> {
        let frame = poll(&mut Context::from_waker(Waker::noop()));
        self.0.advance();
        if frame.is_ready() { frame } else { poll(context) }
    }
}

impl Drop for Driving<'_> {
    fn drop(&mut self) {
        self.0.hand_to(Driver::OwnTask);
    }
}
