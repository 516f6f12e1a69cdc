//! Words the API server's refusal of an object for the log and for the status, so that neither shows a secret value.

/// Converts the API server's refusal of an object of this `kind` into an error for the log. For a Secret it drops the
/// message, because the API server quotes the values that it rejects.
pub fn for_the_log(kind: &str, error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) if kind == "Secret" && status.code != 404 => anyhow::anyhow!(
            "the API server answered with status {}. Its message may quote the Secret; to see the message, \
             pass the file to kubectl apply --server-side --dry-run=server",
            status.code
        ),
        kube::Error::Api(status) if status.code != 404 => {
            let causes = status.details.iter().flat_map(|details| &details.causes);
            let fields = causes.map(|cause| cause.field.clone()).filter(|field| !field.is_empty()).collect();
            anyhow::Error::msg(Refusal { code: status.code, fields, message: status.message.clone() })
        }
        kube::Error::Api(status) => anyhow::anyhow!("{}", status.message),
        error => error.into(),
    }
}

/// An answer of the API server whose message may quote a value.
#[derive(Debug)]
struct Refusal {
    code: u16,
    fields: Vec<String>,
    message: String,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

/// Describes `error` for `isopod status`. Of a refusal by the API server it gives only the status code and the fields,
/// because any kind of object may hold a password, and the status has more readers than the log.
pub fn for_the_status(error: &anyhow::Error) -> String {
    let Some(Refusal { code, fields, .. }) = error.downcast_ref::<Refusal>() else {
        return format!("{error:#}");
    };

    let place = if fields.is_empty() { String::new() } else { format!(" for {}", fields.join(", ")) };
    format!("the API server answered with status {code}{place}; the server's log has its message")
}
