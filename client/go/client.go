// Package postingengine is the Go client of the posting engine, a double-entry ledger server.
//
// Every request that moves money carries an id that the caller chooses. The client retries with that id at all routers
// until the deadline, and the engine applies each id at most once. A nil error means that the request took effect.
// After ErrOutcomeUnknown, send the same request with the same id again.
package postingengine

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	pb "postingengine/v1"
)

const (
	defaultTimeout  = 10 * time.Second
	messageBytesMax = 16 << 20
)

// Config holds the settings of a Client. Only Routers is required.
type Config struct {
	// Routers lists the routers as "host:port". The client uses the first router that works.
	Routers []string
	// Timeout limits each call, including its retries, if its context has no deadline. The default is 10 seconds.
	Timeout time.Duration
	// TLS turns on TLS. See LoadTLS.
	TLS *tls.Config
	// Token returns the bearer token for an attempt, so it should cache the token. It requires TLS.
	Token func(context.Context) (string, error)
	// DialOptions are added to the client's own options, for example to install interceptors.
	DialOptions []grpc.DialOption
	// AlwaysShare lets concurrent requests share calls even with DialOptions. Set it unless an option needs the caller's
	// context, for example for credentials, because a shared call has a context of its own.
	AlwaysShare bool
	// FailFast ends a call at once if it needs a group that is known to be down. By default, the call waits for the group.
	FailFast bool
}

// Client calls a cluster through its routers. It is safe for concurrent use, so create one per process.
type Client struct {
	*clientState
	consistency Consistency
}

// clientState is the part of a Client that its views share.
type clientState struct {
	config      Config
	routers     routerList
	sharedCalls sharedCalls
	isClosed    atomic.Bool
	// ledgers caches the cluster's ledgers.
	ledgers   atomic.Pointer[ledgerCache]
	placement placementCache
}

// NewClient creates a client. It does not wait for a connection, so it succeeds even if the routers are down.
func NewClient(config Config) (*Client, error) {
	switch {
	case len(config.Routers) == 0:
		return nil, invalid("routers", "Config.Routers must list at least one host:port")
	case config.Timeout < 0:
		return nil, invalid("timeout", "Config.Timeout must not be negative; got %v", config.Timeout)
	case config.Token != nil && config.TLS == nil:
		return nil, invalid("token", "Config.Token requires Config.TLS, because the token would be sent unencrypted")
	case config.Timeout == 0:
		config.Timeout = defaultTimeout
	}
	client := &Client{clientState: &clientState{config: config}}
	client.sharedCalls.queues = map[queueKey]*requestQueue{}
	for _, address := range config.Routers {
		connection, err := dial(address, config)
		if err != nil {
			client.Close()
			return nil, err
		}
		client.routers.connections = append(client.routers.connections, connection)
	}
	return client, nil
}

// dial uses grpc.Dial and grpc.WithInsecure, because older releases of gRPC do not have their replacements.
// Unlike grpc.NewClient, it also resolves the host for every connection, so it finds a restarted router's new address.
func dial(address string, config Config) (*grpc.ClientConn, error) {
	host, port, err := net.SplitHostPort(address)
	if number, _ := strconv.Atoi(port); err != nil || host == "" || number < 1 || number > 65535 {
		return nil, invalid("routers", "a router's address must be host:port; got %q", address)
	}
	security := grpc.WithInsecure()
	if config.TLS != nil {
		security = grpc.WithTransportCredentials(credentials.NewTLS(config.TLS))
	}
	// gRPC's default backoff of up to two minutes would make a router's restart cost that long.
	reconnect := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: backoffMax}
	options := []grpc.DialOption{
		security,
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 2 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytesMax)),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(), // The client must see every attempt to know whether an outcome is unknown.
	}
	connection, err := grpc.Dial(address, append(options, config.DialOptions...)...)
	if err != nil {
		return nil, invalid("routers", "cannot set up a connection to %s: %v", address, err)
	}
	return connection, nil
}

// Close closes the connections. Writes that are still in flight end with ErrOutcomeUnknown.
func (c *Client) Close() (err error) {
	if c.isClosed.Swap(true) {
		return nil
	}
	for _, connection := range c.routers.connections {
		if closeErr := connection.Close(); err == nil {
			err = closeErr
		}
	}
	return err
}

// Service returns the generated stub for the router in use, for RPCs that Client has no method for. Calls on the stub
// are not retried and do not carry Config.Token.
func (c *Client) Service() pb.PostingServiceClient {
	return pb.NewPostingServiceClient(c.routers.connections[c.routers.choose()])
}

// LoadTLS builds a TLS configuration from PEM files. Leave certFile and keyFile empty if you authenticate with a token.
//
// The client's certificate is read again for each new connection, so a renewed certificate needs no restart.
func LoadTLS(caFile, certFile, keyFile string) (*tls.Config, error) {
	authorities, err := os.ReadFile(caFile)
	if err != nil {
		return nil, fmt.Errorf("postingengine: cannot read the CA certificate: %w", err)
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	if !config.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("postingengine: %s holds no PEM certificate", caFile)
	}
	if certFile == "" && keyFile == "" {
		return config, nil
	}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		certificate, err := tls.LoadX509KeyPair(certFile, keyFile)
		return &certificate, err
	}
	if _, err := config.GetClientCertificate(nil); err != nil {
		return nil, fmt.Errorf("postingengine: cannot load the client's certificate and key: %w", err)
	}
	return config, nil
}

// withDeadline applies the default timeout to a context that has no deadline.
func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, hasDeadline := ctx.Deadline(); hasDeadline {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.config.Timeout)
}
