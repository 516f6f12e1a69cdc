//! Authentication, authorization and admission errors, with upstream's messages.

use apimachinery::status::{Cause, Details, Status};
use apimachinery::user::UserInfo;

use crate::interfaces::{Authorizer, Decision, RequestInfo};

fn failure(code: u16, reason: &str, message: String) -> Status {
    Status { status: "Failure".into(), code, reason: reason.into(), message, details: None }
}

pub fn internal(message: impl std::fmt::Display) -> Status {
    failure(500, "InternalError", format!("Internal error occurred: {message}"))
}

/// A 422 for one field; `value` as it is printed.
pub fn invalid_field(group: &str, kind: &str, name: &str, field: &str, value: &str, detail: &str) -> Status {
    invalid_cause(group, kind, name, "FieldValueInvalid", field, &format!("Invalid value: {value}: {detail}"))
}

/// A 422 with one cause.
pub fn invalid_cause(
    group: &str,
    kind: &str,
    name: &str,
    reason: &str,
    field: &str,
    message: &str,
) -> Status {
    let what = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
    let cause = Cause { reason: reason.into(), message: message.into(), field: field.into() };
    Status {
        details: Some(Box::new(Details {
            name: name.into(),
            group: group.into(),
            kind: kind.into(),
            causes: vec![cause],
            ..Details::default()
        })),
        ..failure(422, "Invalid", format!("{what} {name:?} is invalid: {field}: {message}"))
    }
}

/// A further authorization, for a request that does more than its verb says.
pub async fn require(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    request: &RequestInfo,
) -> Result<(), Status> {
    match authorizer.authorize(user, request).await {
        Decision::Allow => Ok(()),
        Decision::Deny(reason) => Err(access_denied(user, request, &reason)),
        Decision::Failed(why) => Err(Status::internal(why)),
    }
}

/// The 403 of a request that no authorizer allowed.
pub fn access_denied(user: &UserInfo, request: &RequestInfo, reason: &str) -> Status {
    let what = access_message(user, request);
    let message = if reason.is_empty() { what } else { format!("{what}: {reason}") };
    Status::forbidden(&request.resource, &request.group, &request.name, message)
}

fn access_message(user: &UserInfo, request: &RequestInfo) -> String {
    let text = if !request.is_resource {
        format!("User {:?} cannot {} path {:?}", user.name, request.verb, request.path)
    } else {
        let resource = if request.subresource.is_empty() {
            request.resource.clone()
        } else {
            format!("{}/{}", request.resource, request.subresource)
        };
        let scope = if request.namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {:?}", request.namespace)
        };
        format!(
            "User {:?} cannot {} resource {resource:?} in API group {:?} {scope}",
            user.name, request.verb, request.group
        )
    };
    for_browsers(&text)
}

/// Escapes markup in names, because browsers may display the message.
pub fn for_browsers(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_messages_describe_the_request() {
        let request = |namespace: &str, name: &str, subresource: &str| RequestInfo {
            verb: "list".into(),
            is_resource: true,
            resource: "pods".into(),
            namespace: namespace.into(),
            name: name.into(),
            subresource: subresource.into(),
            ..RequestInfo::default()
        };
        let user = UserInfo::new("x", &[]);
        for (request, reason, want) in [
            (
                request("default", "", ""),
                "",
                r#"pods is forbidden: User "x" cannot list resource "pods" in API group "" in the namespace "default""#,
            ),
            (
                request("", "", "log"),
                "RBAC: y",
                r#"pods is forbidden: User "x" cannot list resource "pods/log" in API group "" at the cluster scope: RBAC: y"#,
            ),
            (
                request("a", "p", ""),
                "",
                r#"pods "p" is forbidden: User "x" cannot list resource "pods" in API group "" in the namespace "a""#,
            ),
            (
                RequestInfo { verb: "get".into(), path: "/metrics".into(), ..RequestInfo::default() },
                "",
                r#"forbidden: User "x" cannot get path "/metrics""#,
            ),
        ] {
            assert_eq!(access_denied(&user, &request, reason).message, want);
        }
    }
}
