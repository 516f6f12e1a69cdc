//! `isopod why`: explains why something does not work.

use anyhow::{Result, bail};
use terminal::Output;
use why::{Object, Options, Question, Step, Verdict};

use crate::cli::installation::{Installation, Outage};

/// Also that of a wrong command line.
const NO_ANSWER: i32 = 2;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// KIND/NAME, such as deployment/web; the name of an application, an object or a host; or a URL [default: everything that is broken]
    #[arg(value_name = "SUBJECT", num_args = 0..=2, conflicts_with = "from")]
    subject: Vec<String>,
    /// Explain a connection from this pod, or from a pod of KIND/NAME
    #[arg(long, value_name = "POD", requires = "to")]
    from: Option<String>,
    /// The other end of the connection, as the pod would write it: db:5432, db.shop:5432
    #[arg(long, value_name = "SERVICE:PORT", requires = "from")]
    to: Option<String>,
    /// The namespace [default: the kubeconfig's; without a subject, all]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Only read objects and logs: do not connect to pods or run commands in them
    #[arg(long)]
    no_probe: bool,
    #[command(flatten)]
    output: Output,
}

impl Flags {
    /// `None` asks for everything that is broken.
    fn question(&self, namespace: &str) -> Result<Option<Question>> {
        let namespace = self.namespace.as_deref().unwrap_or(namespace);
        let object = |text: &str| match text.split('/').collect::<Vec<_>>()[..] {
            ref parts if parts.contains(&"") => bail!("{text:?} is not KIND/NAME"),
            [name] => Ok(Object::new("Pod", Some(namespace), name)),
            [kind, name] => Ok(Object::new(kind, Some(namespace), name)),
            [kind, namespace, name] => Ok(Object::new(kind, Some(namespace), name)),
            _ => bail!("{text:?} is not KIND/NAME"),
        };
        Ok(match (&self.from, &self.to, &self.subject[..]) {
            (Some(from), Some(to), _) => Some(Question::Connection { from: object(from)?, to: to.clone() }),
            (.., []) => None,
            (.., [url]) if url.contains("://") => {
                Some(Question::Url { url: url.clone(), namespace: namespace.into() })
            }
            (.., words) if is_name(&words.join("/")) => Some(Question::Name {
                name: words.join("/"),
                namespace: namespace.into(),
                elsewhere: self.namespace.is_none(),
            }),
            (.., words) => Some(Question::Object(object(&words.join("/"))?)),
        })
    }

    /// Prints in the form that the answer would have had.
    fn print_outage(&self, step: Step) -> Result<()> {
        let verdict = step.verdict;
        if self.output.is_json() && self.subject.is_empty() && self.from.is_none() {
            return self.print(&health::Report::of_outage(step));
        }
        self.print(&why::Answer { verdict, steps: vec![step] })
    }

    fn print(&self, answer: &(impl serde::Serialize + std::fmt::Display)) -> Result<()> {
        self.output.print(answer, || answer.to_string())?;
        terminal::check_written()
    }
}

/// Whether it is a bare name, or `application/NAME`.
fn is_name(subject: &str) -> bool {
    application::name_in(subject).is_some_and(|name| !name.is_empty() && !name.contains('/'))
}

/// `None` if the cluster's objects cannot be read.
async fn answer(installation: Result<Installation>, flags: &Flags) -> Result<Option<Verdict>> {
    let installation = installation?;
    let client = installation.client().await?;

    let options = Options { probe: !flags.no_probe };
    match flags.question(client.default_namespace())? {
        Some(question) => {
            if let Some(outage) = health::store_outage(&client).await {
                return flags.print_outage(outage).map(|()| None);
            }
            let mut answer = health::ask(&client, &question, options).await?;
            for cause in health::causes_of_waiting(&client, answer.verdict).await {
                answer.verdict = cause.verdict;
                answer.steps.push(cause);
            }
            flags.print(&answer).map(|()| Some(answer.verdict))
        }
        None => {
            let mut report = health::check(&client, flags.namespace.as_deref(), options).await?;
            if flags.namespace.is_none() {
                installation.add_own_expiry(&mut report).await;
            }
            flags.print(&report).map(|()| (!report.is_outage).then_some(report.overview.verdict))
        }
    }
}

pub async fn run(installation: Result<Installation>, flags: Flags) -> ! {
    std::process::exit(match answer(installation, &flags).await {
        Ok(Some(Verdict::Ok | Verdict::Skipped | Verdict::Stopped)) => 0,
        Ok(Some(Verdict::Broken)) => 1,
        Ok(Some(Verdict::Unknown)) => 3,
        Ok(Some(Verdict::Waiting)) => 4,
        Ok(None) => NO_ANSWER,
        Err(error) => {
            if let Err(error) =
                error.downcast().and_then(|outage: Outage| flags.print_outage(outage.into_step()))
            {
                terminal::note!("isopod: {error:#}");
            }
            NO_ANSWER
        }
    })
}
