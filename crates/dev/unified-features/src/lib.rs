//! Gives the libraries the same features in the tests of every crate. `scripts/unify-features` explains why.
