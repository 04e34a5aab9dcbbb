//! A small image registry that runs on the lab's switch. The test can make it respond with status
//! 429, like a registry with a rate limit.
//!
//! The registry has one repository, whose images are busybox plus the file `/version`. A push
//! builds the image in memory, so it needs no Docker daemon, which a fault could have stopped.
//! Pulls go through the lab's network, so slow links and partitions affect them.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use flate2::write::GzEncoder;
use serde_json::{Value, json};
use skiff_tests::docker;

/// The registry's address: the IP address of the lab's switch, and a port.
pub(super) const HOST: &str = "172.29.255.1:5000";
/// The error code with which Docker Hub reports its rate limit.
pub(super) const RATE_LIMIT_CODE: &str = "toomanyrequests";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Registry {
    /// The stored data: each manifest under its tag and under its digest, and each blob under its
    /// digest.
    content: Mutex<HashMap<String, Vec<u8>>>,
    is_limited: AtomicBool,
    /// The configuration and the only layer of the busybox image, on which all pushed images are
    /// based.
    base: (Value, Vec<u8>),
}

/// Returns the full name of the registry's image with this tag.
pub(super) fn image_name(tag: &str) -> String {
    format!("{HOST}/shop:{tag}")
}

impl Registry {
    /// Starts the registry in a network namespace. The registry runs until the test process exits.
    pub(super) fn start(namespace: &str) -> Arc<Self> {
        let (content, is_limited) = Default::default();
        let registry = Arc::new(Self { content, is_limited, base: load_busybox_image() });
        let namespace = std::fs::File::open(skiff_lab::netns::path(namespace)).unwrap();
        let bind = || std::net::TcpListener::bind(HOST);
        let listener = skiff_lab::netns::socket_in(namespace, bind).unwrap();
        let served = registry.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let served = served.clone();
                // Errors are ignored here. Faults break connections, and Docker reports that.
                std::thread::spawn(move || served.serve_request(&stream));
            }
        });
        registry
    }

    /// Builds an image whose file `/version` contains `version`, and stores the image under `tag`.
    pub(super) fn push(&self, tag: &str, version: u64) {
        let text = format!("{version}\n");
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        let mut top = tar::Builder::new(Vec::new());
        top.append_data(&mut header, "version", text.as_bytes()).unwrap();
        let layers = [self.base.1.clone(), top.into_inner().unwrap()];
        let config = json!({
            "architecture": self.base.0["architecture"], "os": "linux", "config": {},
            "rootfs": {"type": "layers", "diff_ids": layers.each_ref().map(|layer| digest(layer))},
        });
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST_MEDIA_TYPE,
            "config": self.store_blob("container.image.v1+json", config.to_string().into()),
            "layers": layers.map(|layer| self.store_blob("image.rootfs.diff.tar.gzip", gzip(&layer))),
        });
        let manifest = manifest.to_string().into_bytes();
        let names = [digest(&manifest), tag.to_owned()];
        self.content.lock().unwrap().extend(names.map(|name| (name, manifest.clone())));
    }

    /// Switches the rate limit on or off.
    pub(super) fn set_rate_limited(&self, is_limited: bool) {
        self.is_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Stores a blob and returns its descriptor.
    fn store_blob(&self, kind: &str, blob: Vec<u8>) -> Value {
        let name = digest(&blob);
        let size = blob.len();
        self.content.lock().unwrap().insert(name.clone(), blob);
        json!({"mediaType": format!("application/vnd.docker.{kind}"), "size": size, "digest": name})
    }

    fn serve_request(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        // Docker tries TLS first. Reject the TLS handshake, so that Docker falls back to plain
        // HTTP.
        if reader.fill_buf()?.first() == Some(&0x16) {
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
        let mut head = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let request = head.next().unwrap_or_default();
        head.for_each(drop);
        let path = request.split(' ').nth(1).unwrap_or_default();
        let is_manifest = path.contains("/manifests/");
        let name = path.rsplit('/').next().unwrap_or_default();
        let found = self.content.lock().unwrap().get(name).cloned();
        let (status, kind, body) = match found {
            _ if is_manifest && self.is_limited.load(Ordering::Relaxed) => {
                let error =
                    json!({"code": RATE_LIMIT_CODE.to_uppercase(), "message": "pull rate limit"});
                let body = json!({"errors": [error]}).to_string().into();
                ("429 Too Many Requests", "application/json", body)
            }
            Some(body) if is_manifest => ("200 OK", MANIFEST_MEDIA_TYPE, body),
            Some(body) if path.contains("/blobs/") => ("200 OK", "application/octet-stream", body),
            _ if path == "/v2/" => ("200 OK", "application/json", b"{}".to_vec()),
            _ => ("404 Not Found", "application/json", b"{}".to_vec()),
        };
        let length = body.len();
        let digest = digest(&body);
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\
             Docker-Content-Digest: {digest}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        if request.starts_with("HEAD") { Ok(()) } else { stream.write_all(&body) }
    }
}

/// Reads the busybox example image from the host's Docker daemon, and returns its configuration and
/// its uncompressed layer.
fn load_busybox_image() -> (Value, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("busybox.tar");
    docker(&["save", "-o", archive.to_str().unwrap(), "skiff-example/busybox:latest"]).ok();
    tar::Archive::new(std::fs::File::open(archive).unwrap()).unpack(&dir).unwrap();
    let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
    let parse = |name: &str| serde_json::from_slice::<Value>(&read(name)).unwrap();
    let manifest = &parse("manifest.json")[0];
    let layer = read(manifest["Layers"][0].as_str().unwrap());
    let mut plain = Vec::new();
    // If Docker uses containerd's image store, the saved layer is compressed.
    let is_gzip = flate2::read::GzDecoder::new(&layer[..]).read_to_end(&mut plain).is_ok();
    (parse(manifest["Config"].as_str().unwrap()), if is_gzip { plain } else { layer })
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn digest(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    hash.as_ref().iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}
