//! Who may see a record: whoever may read its object today. Its earlier values are for those who may read Secrets.

use std::collections::HashMap;

use bytes::Bytes;

use crate::entry::Action;
use crate::record::Head;

/// A resource that is served.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kind {
    pub group: String,
    pub resource: String,
    pub kind: String,
    pub is_namespaced: bool,
}

/// The user who asks, and the cluster as it is now. Calls may block.
pub trait Caller: Send + 'static {
    /// Whether the authorizers allow this. `namespace` and `name` are empty for all.
    fn may(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool;
    /// The resource that kubectl would take this text for.
    fn kind(&self, text: &str) -> Option<Kind>;
    /// All resources that are stored.
    fn kinds(&self) -> Vec<Kind>;
    /// The JSON of an object, without authorization.
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Bytes>;
    fn namespace_uid(&self, name: &str) -> Option<String>;
}

/// Asks each question once.
pub struct Access<'a> {
    caller: &'a dyn Caller,
    answers: HashMap<[String; 5], bool>,
}

impl<'a> Access<'a> {
    pub fn new(caller: &'a dyn Caller) -> Access<'a> {
        Access { caller, answers: HashMap::new() }
    }

    fn may(&mut self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let question = [verb, group, resource, namespace, name].map(str::to_owned);
        *self
            .answers
            .entry(question)
            .or_insert_with(|| self.caller.may(verb, group, resource, namespace, name))
    }

    /// Whether the caller could read an object of this name, if it existed.
    pub fn may_read(&mut self, kind: &Kind, namespace: &str, name: &str) -> bool {
        let is_namespace = kind.group.is_empty() && kind.resource == "namespaces";
        self.may("list", &kind.group, &kind.resource, namespace, "")
            || self.may("get", &kind.group, &kind.resource, if is_namespace { name } else { namespace }, name)
    }

    /// Whether the caller may read all Secrets of `namespace`, or of the whole cluster if that is empty.
    pub fn may_read_secrets(&mut self, namespace: &str) -> bool {
        self.may("list", "", "secrets", namespace, "") || self.may("get", "", "secrets", namespace, "")
    }

    /// Whether the caller, who may see the record, also gets the values that its object no longer has.
    pub fn may_see_values(&mut self, head: &Head) -> bool {
        self.may_read_secrets("")
            || self.present_scope(head).is_some_and(|scope| self.may_read_secrets(scope))
    }

    /// The namespace whose roles apply to a record. They say nothing about an earlier namespace of the same name.
    fn present_scope<'h>(&self, head: &'h Head) -> Option<&'h str> {
        let (namespace, uid) = &head.scope;
        let is_present = !namespace.is_empty() && self.caller.namespace_uid(namespace).as_ref() == Some(uid);
        is_present.then_some(namespace.as_str())
    }

    /// Who may only get objects sees those that they name, and learns no other names.
    pub fn may_see(&mut self, head: &Head, is_named: bool) -> bool {
        let is_event = head.action == Action::Event;
        let (group, resource) = head.written();
        let is_named = is_named && !is_event;
        if self.may("list", group, resource, "", "")
            || is_named && self.may("get", group, resource, "", &head.name)
        {
            return true;
        }
        let Some(namespace) = self.present_scope(head) else { return false };
        let is_namespace = group.is_empty() && resource == "namespaces";
        !is_namespace && self.may("list", group, resource, namespace, "")
            || (is_named || is_namespace) && self.may("get", group, resource, namespace, &head.name)
    }
}
