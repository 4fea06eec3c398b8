//! `/v1/files`. Uploads and downloads are streamed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use helixflow_model::UnixMillis;
use helixflow_policy::state::BatchFile;
use multer::{Constraints, Multipart, SizeLimit};
use tokio::time::timeout;

use super::objects::{DeletedFile, FileObject, Page, purpose};
use super::{ListQuery, admit, lifetime_ms};
use crate::admission::ticket::Ticket;
use crate::api::http::error::ApiError;
use crate::api::http::{HttpApi, intake};
use crate::batches::upload::{MAX_FILE_BYTES, OpenUpload, UPLOAD_TIMEOUT, file_too_large, upload_too_slow};
use crate::request::error::RequestError;

const MAX_FIELD_BYTES: u64 = 1024;
/// The bytes that the parser may hold, as it would for a header without an end.
const MAX_UNPARSED_BYTES: usize = 4 << 20;

fn bad_form(error: &multer::Error) -> RequestError {
    RequestError::invalid("file", format!("send multipart/form-data with `file` and `purpose`: {error}"))
}

async fn read_form(
    upload: &mut OpenUpload,
    ticket: &Ticket,
    request: Request,
) -> Result<BatchFile, RequestError> {
    let [kind, length] = [CONTENT_TYPE, CONTENT_LENGTH]
        .map(|name| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default());
    if length.parse().is_ok_and(|length: u64| length > MAX_FILE_BYTES + 8 * MAX_FIELD_BYTES) {
        return Err(file_too_large());
    }

    let boundary = multer::parse_boundary(kind).map_err(|error| bad_form(&error))?;
    let unparsed = Arc::new(AtomicUsize::new(0));
    let _memory = ticket.reserve(MAX_UNPARSED_BYTES)?;
    let counter = Arc::clone(&unparsed);

    // The parser reads for as long as data is ready, and fails if it gets the start and the end in one read.
    let one_by_one = futures::stream::try_unfold(request.into_body().into_data_stream(), |mut body| async {
        tokio::task::yield_now().await;
        body.try_next().await.map(|piece| piece.zip(Some(body)))
    });
    let pieces = one_by_one.and_then(move |piece| {
        let is_bounded = counter.fetch_add(piece.len(), Relaxed) <= MAX_UNPARSED_BYTES;
        std::future::ready(if is_bounded {
            Ok(piece)
        } else {
            Err(axum::Error::new("too much besides the file"))
        })
    });

    let limits = Constraints::new()
        .size_limit(SizeLimit::new().per_field(MAX_FIELD_BYTES).for_field("file", u64::MAX));
    let mut form = Multipart::with_constraints(pieces, boundary, limits);
    let mut file = None;
    let mut seconds = None;
    while let Some(field) = form.next_field().await.map_err(|error| bad_form(&error))? {
        let name = field.name().unwrap_or_default().to_owned();
        if name == "file" {
            if file.is_some() {
                return Err(RequestError::invalid("file", "send one file at a time"));
            }

            let name = field.file_name().unwrap_or("upload").to_owned();
            let data = field.map_err(|error| bad_form(&error)).inspect_ok(|_| unparsed.store(0, Relaxed));
            file = Some(upload.receive(&name, data).await?);
            continue;
        }

        match (name.as_str(), field.text().await.map_err(|error| bad_form(&error))?) {
            ("purpose", purpose) if purpose != "batch" => {
                return Err(RequestError::invalid("purpose", "only the purpose `batch` is supported"));
            }
            ("expires_after[seconds]", text) => seconds = Some(text.parse().unwrap_or(0)),
            _ => {}
        }
    }

    let file = file.ok_or_else(|| RequestError::invalid("file", "the form has no `file`: add one"))?;
    Ok(BatchFile { expires: UnixMillis(file.created.0 + lifetime_ms("expires_after", seconds)?), ..file })
}

pub(in crate::api::http) async fn create(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<FileObject>, ApiError> {
    let ticket = intake::ticket(&request)?;
    api.inference.admit(&ticket, None).await?;

    let mut upload = api.batches.begin_upload(&ticket).await?;
    let file = timeout(UPLOAD_TIMEOUT, Box::pin(read_form(&mut upload, &ticket, request)))
        .await
        .map_err(|_| upload_too_slow())??;
    upload.finish(&file).await?;
    Ok(Json((&file).into()))
}

pub(in crate::api::http) async fn list(
    State(api): State<HttpApi>,
    uri: Uri,
    request: Request,
) -> Result<Json<Page<FileObject>>, ApiError> {
    let (ticket, _) = admit(&api, request).await?;
    let state = api.batches.confirmed().await?;
    let query = ListQuery::of(&uri)?;
    let own = state.batches().files.iter().filter(|(_, file)| file.tenant == ticket.context.tenant);
    Ok(Json(query.page(
        own.filter(|(_, file)| query.purpose.as_deref().is_none_or(|wanted| wanted == purpose(file))),
        10_000,
        10_000,
    )))
}

pub(in crate::api::http) async fn retrieve(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<FileObject>, ApiError> {
    let (ticket, id) = admit(&api, request).await?;
    Ok(Json((&api.batches.file(&ticket.context.tenant, &id).await?).into()))
}

pub(in crate::api::http) async fn delete(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<DeletedFile>, ApiError> {
    let (ticket, id) = admit(&api, request).await?;
    api.batches.remove_file(&ticket.context.tenant, &id).await?;
    Ok(Json(DeletedFile { id, object: "file", deleted: true }))
}

pub(in crate::api::http) async fn content(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Response, ApiError> {
    let (ticket, id) = admit(&api, request).await?;
    let (bytes, content) = api.batches.download(&ticket, &id).await?;
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CONTENT_LENGTH, &bytes.to_string()),
    ];
    Ok((headers, Body::from_stream(content)).into_response())
}
