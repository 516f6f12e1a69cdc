//! Properties of a CRD that its conditions report, and that validation checks too.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use x509_parser::pem::Pem;

use super::schema;
use crate::check::{Errors, Report};
use crate::path::Path;
use crate::value::Read;

/// The annotation with the [`Approval`] of a CRD.
pub const APPROVED: &str = "api-approved.kubernetes.io";

/// The API approval state of a CRD in a protected Kubernetes group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Approval {
    Missing,
    Invalid,
    Unapproved,
    Approved,
}

impl Approval {
    /// The state and its message; `None` if the CRD's group is not protected.
    pub fn of(definition: &Value) -> Option<(Approval, String)> {
        let group = definition.text("spec.group");
        let is_protected = ["k8s.io", "kubernetes.io"].iter().any(|owned| {
            group.strip_suffix(owned).is_some_and(|before| before.is_empty() || before.ends_with('.'))
        });
        if !is_protected {
            return None;
        }

        let annotation =
            definition.at("metadata.annotations").get_or_null(APPROVED).as_str().unwrap_or_default();
        let is_url = annotation.split_once("://").is_some_and(|(scheme, rest)| {
            !scheme.is_empty() && !rest.split('/').next().unwrap_or_default().is_empty()
        });
        let rule = format!("protected groups must have approval annotation {APPROVED:?}");
        let see = "see https://github.com/kubernetes/enhancements/pull/1111";

        Some(match annotation {
            "" => (Approval::Missing, format!("{rule}, {see}")),
            _ if annotation.starts_with("unapproved") => {
                (Approval::Unapproved, format!("not approved: {annotation:?}"))
            }
            _ if is_url => (Approval::Approved, format!("approved in {annotation}")),
            _ => (
                Approval::Invalid,
                format!("{rule} with either a URL or a reason starting with \"unapproved\", {see}"),
            ),
        })
    }

    /// The reason of the condition `KubernetesAPIApprovalPolicyConformant`.
    pub fn reason(self) -> &'static str {
        match self {
            Approval::Missing => "MissingAnnotation",
            Approval::Invalid => "InvalidAnnotation",
            Approval::Unapproved => "UnapprovedAnnotation",
            Approval::Approved => "ApprovedAnnotation",
        }
    }
}

/// Whether the conversion webhook has a CA bundle without any certificate, such as a placeholder.
pub fn has_invalid_ca_bundle(definition: &Value) -> bool {
    let text = definition.text("spec.conversion.webhook.clientConfig.caBundle");
    let bundle = STANDARD.decode(text).unwrap_or_default();
    let is_certificate = |pem: Pem| pem.label == "CERTIFICATE" && pem.parse_x509().is_ok();
    !text.is_empty() && !Pem::iter_from_buffer(&bundle).map_while(Result::ok).any(is_certificate)
}

/// Why a CRD's schemas are not structural. Only CRDs that were created through `v1beta1` can have such errors.
pub fn structural_violations(definition: &Value) -> Errors {
    let mut errors = Errors::new();
    let spec = Path::new("spec");
    if definition.flag("spec.preserveUnknownFields") {
        errors.invalid(&spec.child("preserveUnknownFields"), true, "must be false");
    }

    let versions = spec.child("versions");
    for (i, version) in definition.list("spec.versions").iter().enumerate() {
        let given = version.at("schema.openAPIV3Schema");
        if !given.is_null() {
            errors.extend(schema::violations(
                given,
                &versions.index(i).child("schema").child("openAPIV3Schema"),
            ));
        }
    }
    errors
}
