//! Gives the libraries the same features in the tests of every crate. `scripts/lint/unify-features` explains why.
