//! Who a server's components are: to the API server, and in leader elections.

use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use client::{Alone, Client, LeaderElection};
use in_process::Local;

use super::store::Opened;

/// The client of the server's own tasks.
pub fn administrator(local: &Local) -> Client {
    component(local, "system:isopod", &[SYSTEM_MASTERS], "isopod")
}

pub fn component(local: &Local, user: &str, groups: &[&str], agent: &str) -> Client {
    local.client(UserInfo::new(user, groups), agent)
}

/// Clients that act as service accounts of kube-system.
pub fn service_account_clients(local: &Local) -> impl Fn(&str) -> Client + Send + Sync + use<> {
    let local = local.clone();
    move |account| {
        let user = format!("system:serviceaccount:kube-system:{account}");
        let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
        component(&local, &user, &groups, account)
    }
}

/// How a server takes part in leader elections.
#[derive(Clone)]
pub struct Elections {
    /// `None` on a single server. A restarted server keeps its identity, and with it the leases.
    identity: Option<String>,
    /// Whether this is the cluster's only server.
    pub alone: Alone,
}

impl Elections {
    pub fn new(server: &membership::Config, store: &Opened) -> Elections {
        let alone = match &store.member {
            // A further server reads nothing before this one has added it to the members.
            Some(member) => {
                let engine = member.engine.downgrade();
                let own = member.header.member_id;
                Alone::when(move || {
                    engine
                        .upgrade()
                        .is_some_and(|engine| engine.members().iter().map(|member| member.id).eq([own]))
                })
            }
            // Servers come to an external datastore without asking the others.
            None => {
                let is_single = !server.may_have_others;
                Alone::when(move || is_single)
            }
        };
        Elections { identity: server.may_have_others.then(|| server.name.clone()), alone }
    }

    /// For the server `name` of a cluster that has several.
    #[cfg(test)]
    pub fn among_others(name: &str) -> Elections {
        Elections { identity: Some(name.to_owned()), alone: Alone::default() }
    }

    /// The election for a singleton component; `None` on a single server.
    pub fn of(&self, lease: &str) -> Option<LeaderElection> {
        let election = LeaderElection::new("kube-system", lease, self.identity.clone()?);
        Some(LeaderElection { alone: self.alone.clone(), ..election })
    }
}
