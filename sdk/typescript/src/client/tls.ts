// TLS connections from PEM files that may change. There is no way to skip the verification of a node.

import type { Socket } from "node:net";
import { requiredBuiltin } from "../platform/builtins.js";
import { now } from "../platform/clock.js";
import type { TlsOptions } from "./options.js";

const RELOAD_MS = 1000;

/** Reads the files, and returns the function that opens a connection. Throws if they are invalid now. */
export function tlsConnector(options: TlsOptions): (host: string, port: number) => Socket {
  const [tls, net] = [requiredBuiltin("node:tls", "tls"), requiredBuiltin("node:net", "tls")];
  const [fs, crypto] = [requiredBuiltin("node:fs", "tls"), requiredBuiltin("node:crypto", "tls")];
  const { caFile, certificateFile, keyFile = certificateFile, serverName } = options;
  if (keyFile !== undefined && certificateFile === undefined) {
    throw new TypeError("tls has a keyFile and no certificateFile: pass both");
  }
  const contents = new Map<string, Buffer>();
  const read = (path: string | undefined) => {
    if (path === undefined) return undefined;
    // A pipe can be read only once.
    if (!contents.has(path) || fs.statSync(path).isFile()) contents.set(path, fs.readFileSync(path));
    return contents.get(path);
  };
  const load = () => {
    try {
      const ca = read(caFile);
      // `createSecureContext` accepts a file without a certificate, and then trusts no node.
      if (ca) new crypto.X509Certificate(ca);
      return tls.createSecureContext({ ca, cert: read(certificateFile), key: read(keyFile), minVersion: "TLSv1.2" });
    } catch (cause) {
      const files = [...new Set([caFile, certificateFile, keyFile])].filter(Boolean).join(", ");
      throw new Error(`the tls files are not usable (${files}): ${(cause as Error).message}`, { cause });
    }
  };
  let [secureContext, loadedAt] = [load(), now()];
  return (host, port) => {
    if (now() - loadedAt >= RELOAD_MS) {
      loadedAt = now();
      try {
        secureContext = load();
      } catch {
        // The last valid files stay in use while new ones are being written.
      }
    }
    const name = serverName ?? host;
    return tls.connect({
      host,
      port,
      secureContext,
      servername: net.isIP(name) ? "" : name,
      ALPNProtocols: ["http/1.1"],
      rejectUnauthorized: true,
      checkServerIdentity: (_, certificate) => tls.checkServerIdentity(name, certificate),
    });
  };
}
