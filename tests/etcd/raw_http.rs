//! A minimal HTTP/1.1 client that exposes raw responses and reads streams incrementally. It sends one
//! request per connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Read timeout of a connection.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// A response whose headers have been read, but not its body.
pub struct HttpResponse {
    pub status: u16,
    pub content_type: String,
    body: Body,
}

enum Body {
    Chunks(BufReader<TcpStream>),
    Whole(BufReader<TcpStream>, u64),
}

/// Opens a connection and sends a request. If `is_open`, the body is chunked and left unfinished.
/// `head` is the method and path, optionally followed by headers on separate lines.
pub fn start_request(
    endpoint: &str,
    head: &str,
    body: &str,
    is_open: bool,
) -> std::io::Result<TcpStream> {
    let address = endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let length = if is_open {
        "Transfer-Encoding: chunked".to_owned()
    } else {
        format!("Content-Length: {}", body.len())
    };
    let (head, headers) = head.split_once('\n').unwrap_or((head, "Accept: */*"));
    let lines = [
        &format!("{head} HTTP/1.1"),
        &format!("Host: {address}"),
        "Connection: close",
        headers,
        &length,
    ];
    write!(stream, "{}\r\n\r\n", lines.join("\r\n"))?;
    if is_open {
        send_chunk(&mut stream, body)?
    } else {
        stream.write_all(body.as_bytes())?
    }
    Ok(stream)
}

/// Sends another chunk of an unfinished body.
pub fn send_chunk(stream: &mut TcpStream, chunk: &str) -> std::io::Result<()> {
    write!(stream, "{:x}\r\n{chunk}\r\n", chunk.len())
}

/// Sends a request.
pub fn send(endpoint: &str, head: &str, body: &str) -> std::io::Result<HttpResponse> {
    read_response(start_request(endpoint, head, body, false)?)
}

/// Reads the status line and headers of a response.
pub fn read_response(stream: TcpStream) -> std::io::Result<HttpResponse> {
    let mut stream = BufReader::new(stream);
    let mut status_line = String::new();
    stream.read_line(&mut status_line)?;
    let status = status_line
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok());
    let status =
        status.ok_or_else(|| std::io::Error::other(format!("not HTTP: {status_line:?}")))?;
    let (mut content_type, mut length, mut is_chunked) = (String::new(), 0, false);
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(": ") else {
            break;
        };
        match &name.to_ascii_lowercase()[..] {
            "content-type" => content_type = value.to_owned(),
            "content-length" => length = value.parse().unwrap(),
            "transfer-encoding" => is_chunked = value == "chunked",
            _ => {}
        }
    }
    let body = if is_chunked {
        Body::Chunks(stream)
    } else {
        Body::Whole(stream, length)
    };
    Ok(HttpResponse {
        status,
        content_type,
        body,
    })
}

impl HttpResponse {
    /// Returns the next chunk of the body, or `None` at its end.
    fn chunk(&mut self) -> std::io::Result<Option<Vec<u8>>> {
        let (stream, length) = match &mut self.body {
            Body::Whole(_, 0) => return Ok(None),
            Body::Whole(stream, length) => (stream, std::mem::take(length)),
            Body::Chunks(stream) => {
                let mut line = String::new();
                stream.read_line(&mut line)?;
                let length = u64::from_str_radix(line.trim_end(), 16);
                (stream, length.map_err(std::io::Error::other)?)
            }
        };
        let mut chunk = vec![0; usize::try_from(length).unwrap()];
        stream.read_exact(&mut chunk)?;
        if let Body::Chunks(stream) = &mut self.body {
            stream.read_line(&mut String::new())?;
            if chunk.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(chunk))
    }

    /// Reads until the body has yielded at least `lines` lines, or ends.
    pub fn lines(&mut self, lines: usize) -> std::io::Result<Vec<String>> {
        let mut text = Vec::new();
        while text.iter().filter(|byte| **byte == b'\n').count() < lines {
            let Some(chunk) = self.chunk()? else { break };
            text.extend(chunk);
        }
        let text = String::from_utf8(text).map_err(std::io::Error::other)?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Reads the whole body.
    pub fn text(mut self) -> std::io::Result<String> {
        let mut text = Vec::new();
        while let Some(chunk) = self.chunk()? {
            text.extend(chunk);
        }
        String::from_utf8(text).map_err(std::io::Error::other)
    }
}
