//! `isopod why`: explains why something does not work.

use anyhow::{Result, bail};
use terminal::Output;
use why::{Object, Options, Question, Verdict};

use crate::cli::installation::{Installation, Outage, check_store};

/// Also that of a wrong command line.
const NO_ANSWER: i32 = 2;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// KIND/NAME, such as deployment/web; the name of any object or host; or a URL [default: everything that is broken]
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
            (.., [name]) if !name.is_empty() && !name.contains('/') => Some(Question::Name {
                name: name.clone(),
                namespace: namespace.into(),
                elsewhere: self.namespace.is_none(),
            }),
            (.., words) => Some(Question::Object(object(&words.join("/"))?)),
        })
    }

    /// Prints in the form that the answer would have had.
    fn print_outage(&self, outage: Outage) -> Result<()> {
        let step = outage.into_step();
        let verdict = step.verdict;
        if self.output.is_json() && self.subject.is_empty() && self.from.is_none() {
            let problems = vec![why::Problem { step, affected: Vec::new() }];
            return self.print(&why::Overview { verdict, problems, unread: Vec::new() });
        }
        self.print(&why::Answer { verdict, steps: vec![step] })
    }

    fn print(&self, answer: &(impl serde::Serialize + std::fmt::Display)) -> Result<()> {
        self.output.print(answer, || answer.to_string())?;
        terminal::check_written()
    }
}

async fn answer(installation: Result<Installation>, flags: &Flags) -> Result<Verdict> {
    let client = installation?.client().await?;
    check_store(&client).await?;

    let options = Options { probe: !flags.no_probe };
    match flags.question(client.default_namespace())? {
        Some(question) => {
            let answer = why::ask(&client, &question, options).await?;
            flags.print(&answer).map(|()| answer.verdict)
        }
        None => {
            let overview = why::broken(&client, flags.namespace.as_deref(), options).await?;
            flags.print(&overview).map(|()| overview.verdict)
        }
    }
}

pub async fn run(installation: Result<Installation>, flags: Flags) -> ! {
    std::process::exit(match answer(installation, &flags).await {
        Ok(Verdict::Ok | Verdict::Skipped | Verdict::Stopped) => 0,
        Ok(Verdict::Broken) => 1,
        Ok(Verdict::Unknown) => 3,
        Ok(Verdict::Waiting) => 4,
        Err(error) => {
            if let Err(error) = error.downcast().and_then(|outage| flags.print_outage(outage)) {
                eprintln!("isopod: {error:#}");
            }
            NO_ANSWER
        }
    })
}
