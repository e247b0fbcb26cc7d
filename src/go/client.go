// Package sloop is a client for sloop, a replicated key-value store. It talks to the nodes over HTTP, and fails
// over between them.
//
// Keys are strings of any bytes. A key that starts with "=" is linearizable, which conditions, [Client.Add],
// [Client.Touch] and locks require. The guide is docs/clients/go.md in sloop's repository.
package sloop

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json/v2"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	defaultTimeout = 5 * time.Second
	// Idle connections are closed after this time, before the node or a firewall does so.
	idleTimeout = 15 * time.Second
	// The number of keys per request of GetMany, whose response has to fit into memory.
	batchKeys = 100
)

// Config has the settings of a [Client]. Only Nodes is required.
type Config struct {
	// Nodes are HTTP addresses such as "host", "host:7601" or "https://host:7601". An item may list several, with commas.
	Nodes []string
	// Token is the access token. Whitespace around it is ignored.
	Token string
	// CAFile encrypts all connections, and is the path of the CA certificate that has signed those of the nodes.
	CAFile string
	// TLS encrypts all connections with these settings.
	TLS *tls.Config
	// Timeout limits each call, including all retries, unless its context ends earlier. The default is 5 s.
	Timeout time.Duration
}

// Client is a client of one cluster. Create one and share it: it is safe for concurrent use.
type Client struct {
	nodes       []*node
	connections *http.Transport
	token       string
	timeout     time.Duration
	writers     writers
	inFlight    chan struct{}
	turn        atomic.Uint64
	closed      context.Context
	close       context.CancelFunc
}

// New returns a client, which connects on first use. It fails only if the settings are invalid.
func New(config Config) (*Client, error) {
	c := &Client{
		token:    strings.TrimSpace(config.Token),
		timeout:  cmp.Or(config.Timeout, defaultTimeout),
		writers:  writers{busy: map[keyWriter]bool{}},
		inFlight: make(chan struct{}, maxInFlight),
		connections: &http.Transport{
			TLSClientConfig: config.TLS.Clone(), MaxIdleConnsPerHost: maxInFlight, IdleConnTimeout: idleTimeout,
			// A connection is set up in the background, even after its request has ended.
			DialContext: (&net.Dialer{Timeout: defaultTimeout}).DialContext, TLSHandshakeTimeout: defaultTimeout,
			DisableCompression: true,
		},
	}
	if c.timeout < time.Millisecond {
		return nil, fmt.Errorf("sloop: the timeout must be 1ms or more, not %v", c.timeout)
	}
	if c.token != "" && !headerValue.MatchString(c.token) {
		return nil, errors.New("sloop: the token must be one line of printable ASCII")
	}
	if config.CAFile != "" {
		pem, err := os.ReadFile(config.CAFile)
		if err != nil {
			return nil, fmt.Errorf("sloop: %w", err)
		}
		settings := cmp.Or(c.connections.TLSClientConfig, &tls.Config{})
		settings.RootCAs = x509.NewCertPool()
		if !settings.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("sloop: %s has no certificate in PEM format", config.CAFile)
		}
		c.connections.TLSClientConfig = settings
	}
	for address := range strings.FieldsSeq(strings.ReplaceAll(strings.Join(config.Nodes, " "), ",", " ")) {
		node, err := newNode(address, c.connections)
		if err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, node)
	}
	if len(c.nodes) == 0 {
		return nil, errors.New("sloop: a client needs the address of at least one node")
	}
	c.closed, c.close = context.WithCancel(context.Background())
	return c, nil
}

// Close ends all calls with [ErrClosed], stops renewing locks, and closes the connections. It always returns nil.
func (c *Client) Close() error {
	c.close()
	c.connections.CloseIdleConnections()
	return nil
}

// Get reads a key. A missing key is not an error: its entry is not Found.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	reply, err := c.send(ctx, newRead(http.MethodGet, keyPath(key), options))
	if err != nil {
		return Entry{}, err
	}
	return reply.entry(key), nil
}

// GetMany reads many keys, and returns their entries in the same order. The timeout applies to each batch of 100.
func (c *Client) GetMany(ctx context.Context, keys []string, options ...ReadOption) ([]Entry, error) {
	entries := make([]Entry, 0, len(keys))
	for batch := range slices.Chunk(keys, batchKeys) {
		var encoded []encodedKey
		for _, key := range batch {
			encoded = append(encoded, encodedKey{[]byte(key)})
		}
		r := newRead(http.MethodPost, "/batch/get", options)
		var err error
		if r.body, err = json.Marshal(map[string]any{"keys": encoded}); err != nil {
			return nil, err
		}
		reply, err := c.send(ctx, r)
		if err != nil {
			return nil, err
		}
		if len(reply.Results) != len(batch) {
			return nil, fmt.Errorf("sloop: the response has %d results for %d keys", len(reply.Results), len(batch))
		}
		for i, key := range batch {
			entries = append(entries, reply.Results[i].entry(key))
		}
	}
	return entries, nil
}

// Put stores a value. Without [Replacing], it replaces all values and fields.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (WriteResult, error) {
	return c.write(ctx, newPut(key, value, options))
}

func newPut(key string, value []byte, options []WriteOption) *request {
	// net/http may still be reading the body of an abandoned attempt after the call has returned.
	r := newWrite(http.MethodPut, key, bytes.Clone(value), options)
	r.header.Set("Content-Type", "application/octet-stream")
	return r
}

// Delete deletes a key. That succeeds even if it is absent.
func (c *Client) Delete(ctx context.Context, key string, options ...WriteOption) (WriteResult, error) {
	return c.write(ctx, newWrite(http.MethodDelete, key, nil, options))
}

// Add adds to the integer in a linearizable key, which starts from 0, and returns the sum.
func (c *Client) Add(ctx context.Context, key string, amount int64, options ...WriteOption) (int64, error) {
	r := newWrite(http.MethodPost, key, nil, options)
	r.query.Set("add", strconv.FormatInt(amount, 10))
	reply, err := c.send(ctx, r)
	if err != nil {
		return 0, err
	}
	return reply.Sum, nil
}

// Touch gives a linearizable key a new time to live, which can be [Forever]. It reports whether the key has a value.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, options ...WriteOption) (bool, error) {
	r := newWrite(http.MethodPost, key, nil, options)
	r.query.Set("touch", formatTTL(ttl))
	reply, err := c.send(ctx, r)
	return err == nil && reply.OK, err
}

func (c *Client) write(ctx context.Context, r *request) (WriteResult, error) {
	reply, err := c.send(ctx, r)
	if err != nil {
		return WriteResult{}, err
	}
	return reply.writeResult(), nil
}
