//! What agents and the API server say to each other about a node's certificate.

/// Where a node whose certificate has expired posts a certificate request in PEM, and gets its client certificate.
pub const RETURN_PATH: &str = "/isopod/v1/node-certificate";
/// The reason in the answer to a node that needs a token.
pub const CANNOT_RETURN: &str = "NodeCannotReturn";
/// The reason in the answer to a machine that was replaced.
pub const REPLACED: &str = "NodeReplaced";
