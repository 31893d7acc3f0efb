// Builds the credentials of a client's connections.

import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import type { ConnectionOptions } from "node:tls";

import { ChannelCredentials, credentials } from "@grpc/grpc-js";

/** The options for a secure cluster. Without them, the client does not use TLS. */
export interface TlsOptions {
  /** The CA certificate to trust, as the path of a PEM file or its contents. */
  ca?: string | Buffer;
  /** This service's certificate, in the same form as `ca`. */
  cert?: string | Buffer;
  /** The private key of `cert`, in the same form as `ca`. */
  key?: string | Buffer;
  /** gRPC credentials to use instead. They must come from the same copy of @grpc/grpc-js that this package uses. */
  credentials?: ChannelCredentials;
}

type CreateConnector = ChannelCredentials["_createSecureConnector"];

/**
 * Wraps TLS credentials so that an IP address is never sent as the server name (SNI).
 *
 * grpc-js always sends the host as the server name. RFC 6066 forbids that for an IP address, and current versions of
 * Node refuse to connect. Without a server name, Node still verifies the certificate against the IP address.
 *
 * This class changes an internal field of grpc-js, because its only public option, `grpc.ssl_target_name_override`,
 * also replaces the name that is verified. test/tls.test.ts fails if an upgrade of grpc-js moves the field.
 */
class IpAwareCredentials extends ChannelCredentials {
  readonly #wrapped: ChannelCredentials;

  constructor(wrapped: ChannelCredentials) {
    super();
    this.#wrapped = wrapped;
  }

  _isSecure(): boolean {
    return this.#wrapped._isSecure();
  }

  _equals(other: ChannelCredentials): boolean {
    return other === this;
  }

  _createSecureConnector(...args: Parameters<CreateConnector>): ReturnType<CreateConnector> {
    const connector = this.#wrapped._createSecureConnector(...args);
    const { connectionOptions } = connector as { connectionOptions?: ConnectionOptions };
    if (connectionOptions?.servername !== undefined && isIP(connectionOptions.servername) !== 0) {
      delete connectionOptions.servername;
    }
    return connector;
  }
}

/** Builds the channel credentials from the options. Throws a TypeError for an invalid combination. */
export function buildCredentials({ ca, cert, key, credentials: channelCredentials }: TlsOptions): ChannelCredentials {
  const isPem = ca !== undefined || cert !== undefined || key !== undefined;
  if (channelCredentials !== undefined && isPem) {
    throw new TypeError("credentials cannot be combined with ca, cert or key: give one or the other");
  }
  if (channelCredentials !== undefined && !(channelCredentials instanceof ChannelCredentials)) {
    throw new TypeError("credentials come from another copy of @grpc/grpc-js, which this package cannot use: give ca, cert and key");
  }
  if (!isPem) {
    return channelCredentials === undefined ? credentials.createInsecure() : new IpAwareCredentials(channelCredentials);
  }
  if ((cert === undefined) !== (key === undefined)) {
    throw new TypeError("a certificate and its key must be used together: give both, cert and key");
  }
  return new IpAwareCredentials(credentials.createSsl(readPem(ca), readPem(key), readPem(cert)));
}

/** Returns the contents of a PEM option, which is a file's path or the contents themselves. */
function readPem(pem: string | Buffer | undefined): Buffer | null {
  if (typeof pem !== "string") {
    return pem ?? null;
  }
  return pem.includes("-----BEGIN ") ? Buffer.from(pem) : readFileSync(pem);
}
