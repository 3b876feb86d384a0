// TLS connections from PEM files that may change. There is no way to skip the verification of a node.

import type { Socket } from "node:net";
import type { SecureContext } from "node:tls";
import { requiredBuiltin } from "../platform/builtins.js";
import { now } from "../platform/clock.js";
import { textOfFile } from "../platform/text-file.js";
import type { TlsOptions } from "./options.js";

const RELOAD_MS = 1000;
const SECTION = /-----BEGIN ([A-Z0-9 ]+)-----((?:(?!-----).)*)-----END \1-----/gs;

interface Credentials {
  pem: Record<"ca" | "cert" | "key", string | undefined>;
  context: SecureContext;
}

/** Reads the files, and returns the function that opens a connection. Throws if they are invalid now. */
export function tlsConnector(options: TlsOptions): (host: string, port: number) => Socket {
  const [tls, net] = [requiredBuiltin("node:tls", "tls"), requiredBuiltin("node:net", "tls")];
  const credentials = credentialsOf(options);
  return (host, port) => {
    const name = options.serverName ?? host;
    return tls.connect({
      host,
      port,
      secureContext: credentials().context,
      servername: net.isIP(name) ? "" : name,
      ALPNProtocols: ["http/1.1"],
      rejectUnauthorized: true,
      checkServerIdentity: (_, certificate) => tls.checkServerIdentity(name, certificate),
    });
  };
}

/** The same for Bun, whose `fetch` takes certificates. */
export function bunFetch(options: TlsOptions): typeof fetch {
  const credentials = credentialsOf(options);
  return (url, init) => {
    const tls = { ...credentials().pem, serverName: options.serverName, rejectUnauthorized: true };
    return fetch(url, { ...init, tls } as RequestInit);
  };
}

/** Returns the function that has the present contents of the files. Throws if they are invalid now. */
function credentialsOf({ caFile, certificateFile, keyFile = certificateFile }: TlsOptions): () => Credentials {
  const [tls, fs] = [requiredBuiltin("node:tls", "tls"), requiredBuiltin("node:fs", "tls")];
  if (keyFile !== undefined && certificateFile === undefined) {
    throw new TypeError("tls has a keyFile and no certificateFile: pass both");
  }
  const contents = new Map<string, string>();
  const read = (path: string | undefined) => {
    if (path === undefined) return undefined;
    // A pipe can be read only once.
    if (!contents.has(path) || fs.statSync(path).isFile()) contents.set(path, checkedPem(path, fs.readFileSync(path)));
    return contents.get(path);
  };
  const load = (last?: Credentials): Credentials => {
    try {
      const ca = read(caFile);
      // `createSecureContext` accepts a file without a certificate, and then trusts no node.
      if (ca?.includes("CERTIFICATE-----") === false) throw new Error(`${caFile} has no certificate`);
      const pem = { ca, cert: read(certificateFile), key: read(keyFile) };
      // A context costs more than the handshake that it is for.
      if (last && Object.values(last.pem).join() === Object.values(pem).join()) return last;
      return { pem, context: tls.createSecureContext({ ...pem, minVersion: "TLSv1.2" }) };
    } catch (cause) {
      const files = [...new Set([caFile, certificateFile, keyFile])].filter(Boolean).join(", ");
      throw new Error(`the tls files are not usable (${files}): ${(cause as Error).message}`, { cause });
    }
  };
  let [loaded, loadedAt] = [load(), now()];
  return () => {
    if (now() - loadedAt >= RELOAD_MS) {
      loadedAt = now();
      try {
        loaded = load(loaded);
      } catch {
        // The last valid files stay in use while new ones are being written.
      }
    }
    return loaded;
  };
}

/**
 * Returns the sections of a PEM file in the form that OpenSSL reads: without indentation, and on lines of their own also
 * where files without a final newline were joined. Throws if one is damaged, where OpenSSL would drop the rest silently.
 */
function checkedPem(path: string, bytes: Uint8Array): string {
  const { X509Certificate } = requiredBuiltin("node:crypto", "tls");
  const text = textOfFile(bytes);
  const damaged = () => new Error(`${path} is not valid PEM: a section is incomplete or damaged`);
  if (/-(BEGIN|END) |CERTIFICATE-/.test(text.replace(SECTION, ""))) throw damaged();
  const sections = [...text.matchAll(SECTION)].map(([, label = "", content = ""]) => {
    const lines = content.trim().replace(/[ \t\r]*\n[ \t]*/g, "\n");
    const section = `-----BEGIN ${label}-----\n${lines}\n-----END ${label}-----\n`;
    try {
      if (label.endsWith("CERTIFICATE")) new X509Certificate(section);
    } catch {
      throw damaged();
    }
    return section;
  });
  // An empty text would count as an option that is not set.
  if (sections.length === 0) throw new Error(`${path} has no PEM section: expected a line with BEGIN`);
  return sections.join("");
}
