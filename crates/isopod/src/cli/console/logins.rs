//! `isopod console login`, `logins` and `revoke`.

use std::io::IsTerminal as _;

use ::application::advice;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use client::ApiError;
use console::logins::{self, Created, IDLE_MAX, LINK_LIFETIME, Login, Wanted};
use jiff::Timestamp;
use qrcodegen::{QrCode, QrCodeEcc};
use terminal::{Output, command, print_line};

use crate::cli::installation::Installation;

/// The light modules around a QR code that its standard asks for.
const QUIET_ZONE: i32 = 4;
/// Black on white, from the part of the palette that themes leave alone.
const BLACK_ON_WHITE: &str = "\x1b[38;5;16;48;5;231m";
const USUAL_COLOURS: &str = "\x1b[0m";

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct LoginFlags {
    /// A name for the browser, such as phone
    name: String,
    /// Let this login restart applications, as far as you may
    #[arg(long)]
    allow_restart: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct RevokeFlags {
    /// The login's name
    name: String,
    /// The user who has made the login, if several have one of that name
    #[arg(long, value_name = "USER")]
    maker: Option<String>,
}

/// Makes a login, and prints its link.
pub async fn login(installation: &Installation, flags: &LoginFlags) -> Result<()> {
    let cluster = installation.client().await?;
    installation.announce();

    let namespace = cluster.default_namespace().to_owned();
    let wanted = Wanted { name: flags.name.clone(), may_restart: flags.allow_restart, namespace };
    let created = logins::create(&cluster, &wanted).await.map_err(explain)?;

    // The code needs colours, which only a terminal has.
    if !flags.output.is_json() && std::io::stdout().is_terminal() {
        terminal::write_bytes(qr_code(&created.link)?.as_bytes());
    }
    flags.output.print(&created, || instructions(&created))
}

fn instructions(Created { link, login }: &Created) -> String {
    let rights = if login.may_restart {
        "sees what you may see, and can restart applications"
    } else {
        "sees what you may see"
    };
    format!(
        "Open this link within {} minutes. It works once:\n\n  {link}\n\n\
         The login {} {rights}.\n\
         It ends {} days after its last use, and at the latest on {}, when your certificate expires.",
        LINK_LIFETIME.as_mins(),
        login.name,
        IDLE_MAX.as_hours() / 24,
        day(login.ends)
    )
}

/// Draws two rows of modules in each line. It sets both colours, so it looks the same on dark and light terminals.
fn qr_code(text: &str) -> Result<String> {
    let code = QrCode::encode_text(text, QrCodeEcc::Low).context("make a QR code of the link")?;
    let positions = -QUIET_ZONE..code.size() + QUIET_ZONE;

    let mut drawing = String::new();
    for y in positions.clone().step_by(2) {
        drawing.push_str(BLACK_ON_WHITE);
        drawing.extend(positions.clone().map(|x| match (code.get_module(x, y), code.get_module(x, y + 1)) {
            (true, true) => '█',
            (true, false) => '▀',
            (false, true) => '▄',
            (false, false) => ' ',
        }));
        drawing.push_str(USUAL_COLOURS);
        drawing.push('\n');
    }
    Ok(drawing)
}

/// Lists the caller's logins, or everybody's for an administrator.
pub async fn list(installation: &Installation, output: Output) -> Result<()> {
    let all = logins::list(&installation.client().await?).await.map_err(explain)?;
    output.print_list(&all, || table(&all, Timestamp::now()))
}

fn table(all: &[Login], now: Timestamp) -> String {
    if all.is_empty() {
        return format!("There are no logins. Make one with: {}", advice::isopod("console login NAME"));
    }

    let rows = all.iter().map(|login| {
        let right = if login.may_restart { "restart" } else { "read" };
        let last_use = login.last_used.map_or("never".to_owned(), |time| {
            format!(
                "{} ago",
                apimachinery::duration::human(now.duration_since(time).try_into().unwrap_or_default())
            )
        });
        [login.name.clone(), login.maker.clone(), right.to_owned(), last_use, day(login.ends)]
    });
    let header = ["NAME", "MAKER", "RIGHT", "LAST USE", "ENDS BY"].map(String::from);
    terminal::table([header].into_iter().chain(rows))
}

fn day(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

/// Revokes one login. It asks no question, because nothing is lost that a new link would not bring back.
pub async fn revoke(installation: &Installation, flags: &RevokeFlags) -> Result<()> {
    let cluster = installation.client().await?;
    installation.announce();

    let all = logins::list(&cluster).await.map_err(explain)?;
    let Login { name, maker, .. } = choose(&all, flags)?;
    logins::revoke(&cluster, maker, name).await.map_err(explain)?;

    let left = logins::list(&cluster).await.map_err(explain)?;
    ensure!(
        choose(&left, &RevokeFlags { name: name.clone(), maker: Some(maker.clone()) }).is_err(),
        "the login {name} still exists"
    );
    print_line!("The login {name} of {maker} is revoked.");
    Ok(())
}

fn choose<'a>(all: &'a [Login], RevokeFlags { name, maker }: &RevokeFlags) -> Result<&'a Login> {
    let is_meant =
        |login: &&Login| login.name == *name && maker.as_ref().is_none_or(|maker| login.maker == *maker);
    let meant: Vec<_> = all.iter().filter(is_meant).collect();

    match meant[..] {
        [one] => Ok(one),
        [] => {
            let of_maker = maker.as_ref().map(|maker| format!(" of {maker}")).unwrap_or_default();
            bail!("there is no login {name}{of_maker}; see {}", advice::isopod("console logins"))
        }
        _ => bail!(
            "{} each have a login {name}. Choose one with: {} --maker USER",
            terminal::names(meant.iter().map(|login| &login.maker)),
            advice::isopod(command!("console revoke", name))
        ),
    }
}

/// Says what the API server's own refusals mean here. Those of the route explain themselves.
fn explain(error: ApiError) -> anyhow::Error {
    match &error {
        ApiError::Refused { code: 404, .. } => {
            anyhow!(
                "this server has no logins for the console: it is a rehearsal, or not of this release of Isopod"
            )
        }
        ApiError::Refused { code: 403, message } if message.contains(logins::PATH) => anyhow!(
            "the console is not published, so only administrators may manage its logins. An administrator publishes it \
             with: {}",
            advice::isopod("console publish HOST")
        ),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn phone(maker: &str, last_used: Option<&str>) -> Login {
        Login {
            name: "phone".into(),
            maker: maker.into(),
            may_restart: last_used.is_some(),
            created: Timestamp::UNIX_EPOCH,
            last_used: last_used.map(|time| time.parse().unwrap()),
            ends: "2028-01-05T04:00:00Z".parse().unwrap(),
        }
    }

    #[test]
    fn the_table_has_each_logins_maker_right_and_last_use() {
        let all = [phone("ada", Some("2027-01-05T04:00:00Z")), phone("bob", None)];

        assert_eq!(
            table(&all, "2027-01-05T09:00:00Z".parse().unwrap()),
            "NAME    MAKER   RIGHT     LAST USE   ENDS BY\n\
             phone   ada     restart   5h ago     2028-01-05\n\
             phone   bob     read      never      2028-01-05"
        );
    }

    #[test]
    fn a_name_that_two_makers_use_revokes_nothing_until_one_is_chosen() {
        let all = [phone("ada", None), phone("bob", None)];
        let chosen = |maker: Option<&str>| {
            choose(&all, &RevokeFlags { name: "phone".into(), maker: maker.map(Into::into) })
        };

        assert!(chosen(None).unwrap_err().to_string().starts_with("ada, bob each have a login phone"));
        assert_eq!(chosen(Some("bob")).unwrap().maker, "bob");
        assert!(chosen(Some("eve")).unwrap_err().to_string().starts_with("there is no login phone of eve"));
    }

    #[test]
    fn the_qr_code_is_black_on_white_within_a_margin_and_fits_a_terminal() {
        let link = format!("https://console.example.com/#login={}", "0a".repeat(16));
        let code = QrCode::encode_text(&link, QrCodeEcc::Low).unwrap();
        let drawing = qr_code(&link).unwrap();

        assert!(drawing.lines().count() <= 24);
        for (row, line) in (0..).zip(drawing.lines()) {
            let line = line.strip_prefix(BLACK_ON_WHITE).unwrap().strip_suffix(USUAL_COLOURS).unwrap();
            assert_eq!(line.chars().count() as i32, code.size() + 8);
            for (x, block) in (-4..).zip(line.chars()) {
                assert_eq!("█▀".contains(block), code.get_module(x, 2 * row - 4));
                assert_eq!("█▄".contains(block), code.get_module(x, 2 * row - 3));
            }
        }
    }
}
