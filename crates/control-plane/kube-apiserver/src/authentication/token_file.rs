//! Static tokens: lines of `token,user,uid,"group1,group2"`, written by hand or by a spreadsheet.

use std::collections::HashMap;

use apimachinery::user::UserInfo;

pub struct TokenFile(HashMap<String, UserInfo>);

/// The column delimiters that spreadsheets use, depending on the locale.
const DELIMITERS: [u8; 3] = *b",;\t";
/// Begins a first line that names the delimiter, for Excel.
const SEPARATOR: &str = "sep=";
const COLUMNS_MIN: usize = 3;

impl TokenFile {
    /// Reads the file's text; a line with fewer than three columns is an error.
    pub fn parse(text: &str) -> anyhow::Result<TokenFile> {
        let mut users = HashMap::new();
        for record in records(text, delimiter(text)) {
            let record = record.map_err(|e| anyhow::anyhow!("token file: {e}"))?;
            let line = record.position().map_or(0, csv::Position::line);
            let columns: Vec<&str> = record.iter().map(str::trim).collect();
            if matches!(columns.as_slice(), [""]) || line == 1 && columns[0].starts_with(SEPARATOR) {
                continue;
            }
            let [token, name, uid, rest @ ..] = columns.as_slice() else {
                anyhow::bail!(
                    "token file line {line}: must have at least 3 columns (token, user name, user uid), found {}",
                    columns.len()
                );
            };
            if token.is_empty() {
                tracing::warn!("ignoring line {line} of --token-auth-file: the token is empty");
                continue;
            }
            if is_heading(&columns) {
                tracing::warn!("ignoring line {line} of --token-auth-file: it holds column headers");
                continue;
            }
            let groups = rest.first().copied().unwrap_or_default();
            let groups =
                groups.split(',').map(str::trim).filter(|g| !g.is_empty()).map(str::to_owned).collect();
            let user =
                UserInfo { name: (*name).to_owned(), uid: (*uid).to_owned(), groups, ..UserInfo::default() };
            if users.insert((*token).to_owned(), user).is_some() {
                tracing::warn!(
                    "line {line} of --token-auth-file repeats an earlier token; the later line is used"
                );
            }
        }
        Ok(TokenFile(users))
    }

    pub fn user(&self, token: &str) -> Option<UserInfo> {
        self.0.get(token).cloned()
    }
}

fn records(text: &str, delimiter: u8) -> csv::StringRecordsIntoIter<&[u8]> {
    let mut reader = csv::ReaderBuilder::new();
    reader.has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes()).into_records()
}

/// Detects the delimiter: it splits the first line into enough columns, and the first column contains no other delimiter.
fn delimiter(text: &str) -> u8 {
    let named = text.strip_prefix(SEPARATOR).and_then(|rest| rest.bytes().next());
    if let Some(named) = named.filter(|byte| DELIMITERS.contains(byte)) {
        return named;
    }
    let is_it = |delimiter: &u8| {
        let first = records(text, *delimiter).next().and_then(Result::ok);
        first.is_some_and(|record| {
            let is_whole = !record[0].bytes().any(|b| DELIMITERS.contains(&b));
            record.len() >= COLUMNS_MIN && is_whole
        })
    };
    DELIMITERS.into_iter().find(is_it).unwrap_or(b',')
}

/// Whether a line is a header row. Otherwise the word `token` would become a valid token.
fn is_heading(columns: &[&str]) -> bool {
    columns[0].eq_ignore_ascii_case("token")
        && ["user", "username", "user name", "name"].iter().any(|name| columns[1].eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_csv_variants() {
        for text in [
            "t1,alice,1,\"a,b\"\n\nt2,bob,2\n",
            "t1,alice,1,\"a,b\"\r\n,,,\r\nt2,bob,2,\r\n,,,\r\n",
            "t1;alice;1;a,b,,\r\nt2;bob;2;\r\n",
            "sep=;\r\nt1;alice;1;a,b\r\nt2;bob;2;\r\n",
            "t1\talice\t1\t\"a,b\"\r\nt2\tbob\t2\t\r\n",
            "Token,User,UID,Groups\n\"t1\",\"alice\",\"1\",\"a, b\"\nt2,bob,2\n",
            " t1 , alice , 1 ,\"a,b\"\nt2,bob,2,\"\"",
        ] {
            let file = TokenFile::parse(text).unwrap();
            assert_eq!(file.user("t1").unwrap().groups, ["a", "b"], "{text}");
            assert_eq!(
                (file.user("t1").unwrap().name.as_str(), file.user("t1").unwrap().uid.as_str()),
                ("alice", "1")
            );
            assert_eq!(file.user("t2").unwrap().name, "bob", "{text}");
            assert!(file.user("t2").unwrap().groups.is_empty(), "{text}");
            assert!(file.user("t3").is_none() && file.user("").is_none() && file.0.len() == 2, "{text}");
        }
        let quoted = TokenFile::parse("\"t\"\"1\",\"Smith, \"\"Al\"\"\",1\n").unwrap();
        assert_eq!(quoted.user("t\"1").unwrap().name, "Smith, \"Al\"");
        let error = TokenFile::parse("t0,x,0\nt1,alice\n").err().unwrap().to_string();
        assert!(error.starts_with("token file line 2: must have at least 3 columns"), "{error}");
    }
}
