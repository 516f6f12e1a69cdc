//! The functions of semantic versions.

use crate::value::{Error, Semver, Value, fail};

pub fn call<'a>(function: &str, args: &[Value<'a>]) -> Option<Result<Value<'a>, Error>> {
    let parsed = |text: &str, normalize: Option<&Value<'a>>| match normalize {
        Some(Value::Bool(true)) => Semver::parse_normalized(text),
        _ => Semver::parse(text),
    };
    Some(Ok(match (function, args) {
        ("semver", [Value::String(s), rest @ ..]) => match parsed(s, rest.first()) {
            Ok(version) => Value::Semver(version.into()),
            Err(why) => return Some(fail(why.to_string())),
        },
        ("isSemver", [Value::String(s), rest @ ..]) => Value::Bool(parsed(s, rest.first()).is_ok()),
        ("major", [Value::Semver(v)]) => Value::Int(v.major as i64),
        ("minor", [Value::Semver(v)]) => Value::Int(v.minor as i64),
        ("patch", [Value::Semver(v)]) => Value::Int(v.patch as i64),
        ("isGreaterThan", [Value::Semver(a), Value::Semver(b)]) => Value::Bool(a.compare(b).is_gt()),
        ("isLessThan", [Value::Semver(a), Value::Semver(b)]) => Value::Bool(a.compare(b).is_lt()),
        ("compareTo", [Value::Semver(a), Value::Semver(b)]) => Value::Int(a.compare(b) as i64),
        _ => return None,
    }))
}
