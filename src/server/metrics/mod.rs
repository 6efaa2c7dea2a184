//! The HTTP endpoint for metrics and health probes, for Prometheus, load balancers and Kubernetes.
//!
//! | Path | Response |
//! |---|---|
//! | `/metrics` | all metrics, in the Prometheus or OpenMetrics text format |
//! | `/livez` | 200 while the process responds |
//! | `/readyz` | 200 if the process is ready, otherwise 503 with the reason |
//! | `/rollout-ready` | 200 if a rolling update may continue with the next process |
//! | `/safe-to-stop` | metaserver: 200 if any one server can be stopped, otherwise 503 |
//! | `/history.json` | metaserver: request rates and latencies of the last hour |
//! | `/`, `/console/*`, `/console.json` | metaserver: the console, its files and its data |
//! | `/events` | metaserver: the status, as server-sent events |

pub mod catalog;
mod connections;
mod events;
mod histogram;
mod process_usage;
mod released;
mod snapshot;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tandem_net as net;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot};

use self::connections::{ConnectionActivity, HttpConnections};
use self::snapshot::MetricsTextFormat;
use crate::console;
use crate::https::{ReloadingTlsAcceptor, TlsIdentity};

pub(crate) use histogram::add_unshared;
pub use histogram::{LatencyCounts, LatencyHistogram};
pub use snapshot::MetricsSnapshot;

/// The maximum number of open event streams. The remaining connections are left to scrapers.
const VIEWERS_MAX: usize = 8;

/// The maximum age of a connection, so that a hung scraper frees its slot.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// A process's metrics and health.
pub trait MetricsSource: 'static {
    /// The current value of all metrics.
    fn snapshot(&self) -> impl Future<Output = MetricsSnapshot>;

    /// Whether the process is ready. The error gives the reason.
    fn readiness(&self) -> impl Future<Output = Result<(), String>>;

    /// Whether a rolling update that has restarted this process may stop the next one.
    fn rollout_readiness(&self) -> impl Future<Output = Result<(), String>> {
        self.readiness()
    }

    /// Whether any one server can be stopped now. `None` if this process cannot know that.
    fn stop_safety(&self) -> impl Future<Output = Option<Result<(), String>>> {
        async { None }
    }

    /// The cluster's requests in the last hour, as JSON. `None` if this process does not know them.
    fn history(&self) -> Option<String> {
        None
    }

    /// The content of `/console/keys.json`. `None` if the token is not valid.
    fn console_keys(&self, _token: &str) -> Option<String> {
        None
    }

    /// The content of `/console.json`. `None` if the metaserver is too busy to provide it.
    fn console(&self) -> impl Future<Output = Option<Bytes>> {
        async { None }
    }

    const HAS_PAGE: bool = false;

    /// The status that `/events` streams, as JSON.
    fn overview(&self) -> impl Future<Output = Option<String>> {
        async { None }
    }
}

/// Serves on a dedicated thread, over TLS if `tls` is given. If the address cannot be bound, logs
/// an error and lets the process continue.
pub fn start(address: SocketAddr, tls: Option<TlsIdentity>, source: impl MetricsSource + Send) {
    match listen(address, tls, source) {
        // Without the sender, the listener serves until the process exits.
        Ok(mut listener) => listener.close = None,
        Err(error) => {
            tracing::error!("metrics are unavailable: cannot listen on {address}: {error}")
        }
    }
}

/// Closes its port and all connections when it is dropped.
pub struct HttpListenerGuard {
    close: Option<oneshot::Sender<()>>,
}

impl Drop for HttpListenerGuard {
    fn drop(&mut self) {
        // The thread may have failed.
        let _ = self.close.take().map(|close| close.send(()));
    }
}

/// Like `start`, but serves only until the result is dropped.
///
/// # Errors
/// The address is in use, or the certificate cannot be used.
pub fn listen(
    address: SocketAddr,
    tls: Option<TlsIdentity>,
    source: impl MetricsSource + Send,
) -> io::Result<HttpListenerGuard> {
    // Reports invalid TLS files to the caller. The serving thread creates its own acceptor.
    tls.clone().map(ReloadingTlsAcceptor::new).transpose().map_err(io::Error::other)?;
    let listener = StdListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let (close, closed) = oneshot::channel();
    std::thread::Builder::new().name("metrics".to_owned()).spawn(move || {
        let served = net::run_on_thread(async move {
            let acceptor = tls.map(ReloadingTlsAcceptor::new).transpose().map_err(io::Error::other);
            match acceptor.and_then(|acceptor| Ok((TcpListener::from_std(listener)?, acceptor))) {
                Ok((listener, acceptor)) => tokio::select! {
                    biased;
                    Ok(()) = closed => {}
                    () = serve(listener, acceptor, source) => {}
                },
                Err(error) => tracing::error!("cannot start the metrics listener: {error}"),
            }
        });
        if let Err(error) = served {
            tracing::error!("cannot start the metrics listener: {error}");
        }
    })?;
    tracing::info!(%address, "serving metrics");
    Ok(HttpListenerGuard { close: Some(close) })
}

/// Accepts connections forever. Must run within `net::run_on_thread`.
async fn serve(
    listener: TcpListener,
    acceptor: Option<ReloadingTlsAcceptor>,
    source: impl MetricsSource,
) {
    let (source, acceptor) = (Rc::new(source), Rc::new(acceptor));
    let viewers = Arc::new(Semaphore::new(VIEWERS_MAX));
    let mut connections = HttpConnections::default();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!("cannot accept a metrics connection: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (source, viewers, acceptor) = (source.clone(), viewers.clone(), acceptor.clone());
        let task = |activity: Rc<ConnectionActivity>| async move {
            let answer = service_fn(move |request| {
                let (source, viewers) = (source.clone(), viewers.clone());
                let activity = activity.clone();
                async move {
                    activity.touch();
                    let response = answer(&request, &source, &viewers).await;
                    if matches!(response.body(), Either::Right(_)) {
                        activity.pin();
                    }
                    Ok::<_, Infallible>(response)
                }
            });
            let http = http1::Builder::new();
            let served = async {
                // Errors from clients that disconnect early are ignored.
                match &*acceptor {
                    None => drop(http.serve_connection(TokioIo::new(stream), answer).await),
                    Some(acceptor) => match acceptor.accept(stream).await {
                        Ok(io) => drop(http.serve_connection(TokioIo::new(io), answer).await),
                        Err(error) => {
                            tracing::debug!("TLS handshake failed on the metrics port: {error}")
                        }
                    },
                }
            };
            let _ = tokio::time::timeout(CONNECTION_AGE_MAX, served).await;
        };
        connections.spawn(task).await;
    }
}

type HttpResponseBody = Either<Full<Bytes>, events::EventStreamBody>;

async fn answer<S: MetricsSource>(
    request: &Request<Incoming>,
    source: &Rc<S>,
    viewers: &Arc<Semaphore>,
) -> Response<HttpResponseBody> {
    if !matches!(request.method(), &Method::GET | &Method::HEAD) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET\n");
    }
    match request.uri().path() {
        "/metrics" => {
            let accept = request.headers().get(ACCEPT).and_then(|it| it.to_str().ok());
            let format = MetricsTextFormat::negotiate(accept.unwrap_or_default());
            with_content_type(format.content_type(), source.snapshot().await.text(format))
        }
        "/livez" => text(StatusCode::OK, "ok\n"),
        "/readyz" => probe(source.readiness().await),
        "/rollout-ready" => probe(source.rollout_readiness().await),
        "/safe-to-stop" => match source.stop_safety().await {
            Some(outcome) => probe(outcome),
            None => text(
                StatusCode::NOT_FOUND,
                "this probe is available only on the active metaserver\n",
            ),
        },
        "/history.json" => match source.history() {
            Some(history) => {
                let mut response = with_content_type("application/json", history);
                response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                response
            }
            None => text(
                StatusCode::NOT_FOUND,
                "the history is available only on the active metaserver\n",
            ),
        },
        "/console.json" if S::HAS_PAGE => match source.console().await {
            Some(body) => for_console("application/json", body),
            None => {
                text(StatusCode::SERVICE_UNAVAILABLE, "the metaserver is busy or shutting down\n")
            }
        },
        "/console/keys.json" if S::HAS_PAGE => {
            // `Authorization` is left to a reverse proxy.
            let token = request.headers().get("tandem-token").and_then(|it| it.to_str().ok());
            match token.and_then(|token| source.console_keys(token)) {
                Some(body) => for_console("application/json", body),
                None => text(StatusCode::FORBIDDEN, "get a token with `tandem console`\n"),
            }
        }
        "/events" if S::HAS_PAGE => match viewers.clone().try_acquire_owned() {
            Ok(viewer) => {
                let mut response =
                    Response::new(Either::Right(events::start(source.clone(), viewer)));
                let kind = HeaderValue::from_static("text/event-stream");
                response.headers_mut().insert(CONTENT_TYPE, kind);
                response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                response
            }
            Err(_) => text(
                StatusCode::SERVICE_UNAVAILABLE,
                "too many status pages are open; close one and retry\n",
            ),
        },
        path => match console::asset(path).filter(|_| S::HAS_PAGE) {
            Some(asset) => for_console(asset.content_type, asset.body),
            None => text(StatusCode::NOT_FOUND, "not found; try /metrics, /livez or /readyz\n"),
        },
    }
}

/// Browsers must not cache the console, because an upgrade changes its files and its data together.
fn for_console(kind: &'static str, body: impl Into<Bytes>) -> Response<HttpResponseBody> {
    let mut response = with_content_type(kind, body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(console::CONTENT_POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn probe(outcome: Result<(), String>) -> Response<HttpResponseBody> {
    match outcome {
        Ok(()) => text(StatusCode::OK, "ok\n"),
        Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<HttpResponseBody> {
    let mut response = with_content_type("text/plain; charset=utf-8", body);
    *response.status_mut() = status;
    response
}

fn with_content_type(kind: &'static str, body: impl Into<Bytes>) -> Response<HttpResponseBody> {
    let mut response = Response::new(Either::Left(Full::new(body.into())));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
