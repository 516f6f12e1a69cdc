//! A crate without code, on which the tests of every crate depend. Its manifest turns on all library features that the
//! workspace uses, so that the tests share one build of each library. `scripts/lint/unify-features` writes the
//! manifest.
