//! Caches the documents that describe the served resources, until those change.

use std::any::Any;
use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::{Arc, Weak};

use apimachinery::status::Status;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::http::compression;

/// Documents generated from the resource table, cached until it changes.
#[derive(Default)]
pub struct Documents {
    aggregated: Mutex<Option<(Inputs, [Aggregated; 2])>>,
    pub open_api: OpenApi,
}

type Input = dyn Any + Send + Sync;
/// Compared by address. While a weak reference exists, no later input can get the same.
type Inputs = [Weak<Input>; 2];

impl Documents {
    /// The documents of aggregated discovery; `make` generates them unless the inputs are those of the last call.
    pub fn aggregated(
        &self,
        inputs: [Arc<Input>; 2],
        make: impl FnOnce() -> [Aggregated; 2],
    ) -> [Aggregated; 2] {
        let inputs = inputs.each_ref().map(Arc::downgrade);
        let mut kept = self.aggregated.lock();
        match &*kept {
            Some((of, documents)) if of.iter().zip(&inputs).all(|(a, b)| a.ptr_eq(b)) => documents.clone(),
            _ => kept.insert((inputs, make())).1.clone(),
        }
    }
}

#[derive(Clone)]
pub struct Aggregated {
    pub body: Bytes,
    pub etag: String,
}

/// A document with the fingerprint of its inputs.
#[derive(Clone)]
pub struct Document {
    pub fingerprint: String,
    /// gzip
    pub body: Bytes,
}

/// The documents generated so far, by path.
#[derive(Default)]
pub struct OpenApi {
    made: Mutex<HashMap<String, Document>>,
    /// Held while a document is generated. With many CRDs that takes seconds and much memory, which concurrent clients
    /// would multiply. Single-group documents have their own lock: they are small and need not wait.
    making: [tokio::sync::Mutex<()>; 2],
}

impl OpenApi {
    fn kept(&self, path: &str, fingerprint: &str) -> Option<Document> {
        self.made.lock().get(path).filter(|d| d.fingerprint == fingerprint).cloned()
    }

    /// Drops the documents whose path `is_gone` accepts.
    pub fn forget(&self, is_gone: impl Fn(&str) -> bool) {
        self.made.lock().retain(|path, _| !is_gone(path));
    }

    /// Returns the cached document at `path`, for all groups or one, or generates it with `write`. `None` if `write`
    /// returns false because no such document exists.
    pub async fn document(
        &self,
        path: &str,
        is_whole: bool,
        fingerprint: &str,
        write: impl FnOnce(&mut dyn Write) -> io::Result<bool> + Send + 'static,
    ) -> Result<Option<Document>, Status> {
        if let Some(document) = self.kept(path, fingerprint) {
            return Ok(Some(document));
        }
        let _making = self.making[usize::from(is_whole)].lock().await;
        if let Some(document) = self.kept(path, fingerprint) {
            return Ok(Some(document));
        }
        let made = erased::spawn_blocking(|| compression::gzip(write)).await;
        let (exists, body) = made.map_err(Status::internal)?.map_err(Status::internal)?;
        let document = Document { fingerprint: fingerprint.to_owned(), body };
        if exists {
            self.made.lock().insert(path.to_owned(), document.clone());
        }
        Ok(exists.then_some(document))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_follows_each_new_input_although_the_last_one_was_freed() {
        let (documents, unchanged) = (Documents::default(), Arc::new(()));
        for generation in 0..100 {
            let made = Aggregated { body: Bytes::new(), etag: generation.to_string() };
            let table = Arc::new(generation);
            let [got, _] =
                documents.aggregated([table.clone(), unchanged.clone()], || [made.clone(), made.clone()]);
            assert_eq!(got.etag, made.etag);
            documents.aggregated([table, unchanged.clone()], || panic!("nothing has changed"));
        }
    }

    #[tokio::test]
    async fn small_documents_do_not_wait_for_large_ones() {
        let documents = Arc::new(OpenApi::default());
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let (begin, begun) = tokio::sync::oneshot::channel();
        let large = documents.clone();
        let large = tokio::spawn(async move {
            let write = move |_: &mut dyn Write| {
                let _ = begin.send(());
                Ok(finished.recv().is_ok())
            };
            large.document("v2", true, "1", write).await
        });
        begun.await.unwrap();
        let small = documents.document("api/v1", false, "1", |out| out.write_all(b"{}").map(|()| true));
        assert!(small.await.unwrap().is_some());
        finish.send(()).unwrap();
        assert!(large.await.unwrap().unwrap().is_some());
    }
}
