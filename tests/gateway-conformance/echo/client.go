package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	pb "sigs.k8s.io/gateway-api/conformance/echo-basic/grpcechoserver"
)

// Sends all requests over one connection, so weights have to apply to each request.
func runClient(url string, args []string) {
	flags, headers := flag.NewFlagSet("client", flag.ExitOnError), http.Header{}
	method := flags.String("method", "GET", "the HTTP method")
	count := flags.Int("count", 1, "the number of requests")
	flags.Func("H", "a header, as NAME:VALUE", func(header string) error {
		name, value, _ := strings.Cut(header, ":")
		headers.Add(name, value)
		return nil
	})
	flags.Parse(args)

	send := func(ctx context.Context) { sendHTTP(ctx, *method, url, headers) }
	if host, isGRPC := strings.CutPrefix(url, "grpc://"); isGRPC {
		plain := grpc.WithTransportCredentials(insecure.NewCredentials())
		client := pb.NewGrpcEchoClient(must(grpc.NewClient("passthrough:///"+host, plain)))
		send = func(ctx context.Context) {
			answer := must(client.Echo(ctx, &pb.EchoRequest{}))
			fmt.Printf("StatusCode=200\nHostname=%s\n", answer.Assertions.Context.Pod)
		}
	}
	for range *count {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		send(ctx)
		cancel()
		fmt.Println()
	}
}

// Follows no redirect.
func sendHTTP(ctx context.Context, method, url string, headers http.Header) {
	request := must(http.NewRequestWithContext(ctx, method, url, nil))
	request.Header, request.Host = headers, headers.Get("Host")
	response := must(http.DefaultTransport.RoundTrip(request))
	defer response.Body.Close()
	fmt.Printf("StatusCode=%d\n", response.StatusCode)
	printHeaders(os.Stdout, "ResponseHeader", response.Header)
	must(io.Copy(os.Stdout, response.Body))
}
