//! Serves the catalog of loaded images.

use std::sync::Arc;

use apimachinery::status::Status;
use client::Informers;
use futures::FutureExt as _;
use image_transfer::{CATALOG_PATH, Catalog};
use in_process::Local;
use kube_apiserver::Handle;
use kube_apiserver::interfaces::RequestInfo;
use kube_apiserver::server::Asked;
use tokio_util::sync::CancellationToken;

use super::identities::administrator;

/// Call it before the API server answers: a node that finds no catalog takes the image that it has for the right one.
pub fn serve(handle: &Handle, store: Arc<dyn storage::Store>, shutdown: CancellationToken) {
    let local = Local::new(handle.clone(), Informers::new(shutdown.clone()));
    let catalog = Arc::new(Catalog::new(store, administrator(&local).kube()));

    let served = catalog.clone();
    let answer = move |asked: Asked| {
        let catalog = served.clone();
        async move {
            check_caller(&asked).await?;
            catalog.answer(&asked.method, &asked.query, &asked.body).await
        }
        .boxed()
    };
    handle.add_reader(CATALOG_PATH, Box::new(answer));

    erased::spawn(async move {
        shutdown.cancelled().await;
        catalog.close();
    });
}

/// A role that may read all non-resource URLs must not give away the images' layers.
async fn check_caller(asked: &Asked) -> Result<(), Status> {
    let load =
        RequestInfo { verb: "post".to_owned(), path: CATALOG_PATH.to_owned(), ..RequestInfo::default() };
    if asked.method == http::Method::POST || asked.user.in_group("system:nodes") || asked.allows(&load).await
    {
        return Ok(());
    }
    Err(Status::forbidden("", "", "", "only nodes and those who may load images may read them"))
}
