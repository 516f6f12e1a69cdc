//! Serves the console's Ingress.
//!
//! Its requests carry the console's cookie. So its one rule is kept apart from all other rules, and has no option that
//! could send a request elsewhere or allow plain HTTP.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;

use super::{Maker, paths, tls_sections, written};
use crate::config::annotations;
use crate::config::buffering::Buffering;
use crate::config::console::{self, AUTHORITY, INGRESS, NAMESPACE};
use crate::config::objects::Objects;
use crate::config::options::Options;
use crate::config::routes::{Redirect, Rule};

impl<O: Objects> Maker<'_, O> {
    /// Adds the console's rule and certificate. To be called first, since a namespace's first certificate for a host wins.
    pub(super) fn add_console(&mut self, ingress: &Ingress, host: &str) {
        let mut annotations = annotations::read_for_console(ingress, self.settings);
        self.report_ineffective(ingress, &annotations);
        let access = self.access(ingress, NAMESPACE, &mut annotations).map(Arc::new);
        self.add_certificates(ingress, tls_sections(ingress));

        let has_other_rules = paths(ingress).any(|(own, path)| own != host || written(path) != "/");
        if has_other_rules || ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some()) {
            let message = format!("Only the console is served, at all paths of {host}");
            self.warn(ingress, "InvalidBackend", message);
        }

        let backend = console::backend(self.objects).inspect_err(|why| {
            let message = format!("The console answers 503: in the ConfigMap {AUTHORITY}, {why}");
            self.warn(ingress, "InvalidBackend", message);
        });
        // A stranger's upload must not be spooled: the console refuses it at once.
        let options = Options { buffering: Buffering::Never, ..Options::default() };
        let rule = Rule {
            redirect: Redirect::Always,
            backend: backend.ok().map(Arc::new),
            access,
            options: Some(Arc::new(options)),
            ..Rule::new(NAMESPACE, INGRESS)
        };
        self.table.routes.set_console(host, rule);
    }
}
