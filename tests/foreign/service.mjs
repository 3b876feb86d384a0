// A service on Node's own HTTP server, with its defaults. It prints its port, and answers every request with how many requests it has
// executed, the port that the request came from, and the request's headers as they were spelled.
import http from 'node:http';

let executed = 0;
let isStopping = false;

const server = http.createServer((request, response) => {
  if (request.url === '/healthz') {
    response.writeHead(isStopping ? 503 : 200).end();
    return;
  }
  if (request.url === '/refuses-uploads') {
    // It does not read the body: the connection is closed while the client still sends it.
    response.writeHead(413, { 'Content-Type': 'text/plain', Connection: 'close' });
    response.end('too large', () => request.socket.destroy());
    return;
  }
  request.resume();
  request.on('end', () => {
    executed += 1;
    const from = request.socket.remotePort;
    response.writeHead(201, { 'Content-Type': 'application/json', Location: `/charges/${executed}` });
    response.end(JSON.stringify({ executed, from, headers: request.rawHeaders }));
  });
});

// The second signal stands for the end of the pause that a real service makes.
process.on('SIGTERM', () => {
  if (isStopping) server.close();
  isStopping = true;
});

server.listen(Number(process.argv[2] ?? 0), '127.0.0.1', () => console.log(server.address().port));
