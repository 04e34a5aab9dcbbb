//! Chooses the version of Docker's API to put into each request. This module does no I/O.
//!
//! If a request specifies no version, Docker uses its newest version, whose fields may differ. No
//! single version works with every Docker release: Docker 20.10 supports at most 1.41, and Docker
//! 29.0 requires at least 1.44.

use http::{Request, Uri};

/// A version `1.N` of Docker's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion(usize);

impl ApiVersion {
    /// The oldest API version that Skiff supports. It is the version of Docker 20.10.
    pub(super) const OLDEST: Self = Self(41);
    /// The API version of Docker 23.0.
    pub(super) const DOCKER_23: Self = Self(42);
    /// The API version that Skiff prefers. It is the version of Docker 29.2. Listing CDI (Container
    /// Device Interface) devices needs at least version 1.50, and an image's origin needs 1.53.
    const PREFERRED: Self = Self(53);

    /// Returns Skiff's preferred API version if Docker supports it, and otherwise the nearest
    /// supported version. `oldest` and `newest` are the fields `MinAPIVersion` and `ApiVersion` of
    /// Docker's `/version` response.
    pub fn within(oldest: Option<&str>, newest: Option<&str>) -> Self {
        let parse = |text: Option<&str>| text?.strip_prefix("1.")?.parse().ok().map(Self);
        let [oldest, newest] = [oldest, newest].map(|text| parse(text).unwrap_or(Self::PREFERRED));
        Self::PREFERRED.max(oldest).min(newest)
    }

    /// Returns `path` with this API version as its prefix, as in `/v1.41/info`.
    pub fn path(self, path: &str) -> String {
        format!("/v1.{}{path}", self.0)
    }

    /// Returns this API version in the form that the Docker client library expects.
    pub(super) fn for_client(self) -> bollard::ClientVersion {
        bollard::ClientVersion { major_version: 1, minor_version: self.0 }
    }

    /// Adds this API version as a prefix to the request's path, which must not have a version yet.
    pub fn pin<B>(self, mut request: Request<B>) -> Request<B> {
        let mut parts = request.uri().clone().into_parts();
        // Adding the prefix fails only if the path becomes too long. Then the original path is
        // kept.
        parts.path_and_query =
            parts.path_and_query.map(|path| self.path(path.as_str()).parse().unwrap_or(path));
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::convert::Infallible;
    use std::sync::Mutex;

    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use serde_json::json;

    use super::super::docker::Docker;
    use super::super::{Credentials, LogOptions, Runtime};
    use super::*;

    #[tokio::test]
    async fn requests_name_the_version_that_fits_the_running_docker() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let docker = Docker::new(&socket);
        let login =
            Credentials { username: "u".into(), password: "p".into(), registry: "r".into() };
        let cases = [("1.12", "1.41", "1.41"), ("1.44", "1.55", "1.53"), ("1.60", "1.100", "1.60")];
        for (oldest, newest, expected) in cases {
            let paths = Mutex::new(Vec::new());
            // The mock Docker sends this same body in response to every request.
            let body = json!({"MinAPIVersion": oldest, "ApiVersion": newest,
                "Config": {"Tty": true, "Cmd": ["sh"]}});
            let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| {
                paths.lock().unwrap().push(request.uri().path().to_owned());
                std::future::ready(Ok::<_, Infallible>(http::Response::new(format!("{body}\n"))))
            });
            let serve = async {
                while let Ok((stream, _)) = listener.accept().await {
                    let mut server = http1::Builder::new();
                    server.keep_alive(false);
                    server.serve_connection(TokioIo::new(stream), &service).await.unwrap();
                }
            };
            let ask = async {
                // Subscribe to events, as the agent does after each restart of Docker. This makes
                // the client check the API version again.
                drop(docker.events(&BTreeMap::new()).await.unwrap());
                let _log = docker.logs("c", &LogOptions::default()).await.unwrap();
                docker.pull("a", Some(&login), &|_| {}).await.unwrap();
            };
            tokio::select! {
                () = serve => panic!("the socket is closed"),
                () = ask => {}
            }
            let asked =
                ["containers/c/json", "containers/c/logs", "images/create", "images/a/json"];
            let paths = paths.lock().unwrap();
            assert_eq!(paths[0], "/version");
            assert_eq!(paths[1..], asked.map(|path| format!("/v{expected}/{path}")));
        }
    }
}
