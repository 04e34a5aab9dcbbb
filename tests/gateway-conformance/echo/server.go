// Stands in for the image echo-advanced, whose source is not part of the suite.
//
// It answers HTTP and gRPC with a description of the request. Under the name
// "client" it sends requests, and prints the answers as the suite parses them.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path"

	"google.golang.org/grpc"
	pb "sigs.k8s.io/gateway-api/conformance/echo-basic/grpcechoserver"
)

var hostname, _ = os.Hostname()

func main() {
	if path.Base(os.Args[0]) == "client" {
		runClient(os.Args[1], os.Args[2:])
		return
	}
	// The arguments name further ports, which no test calls.
	go func() { log.Fatal(http.ListenAndServe(":8080", http.HandlerFunc(describe))) }()
	server := grpc.NewServer()
	pb.RegisterGrpcEchoServer(server, grpcEcho{})
	log.Fatal(server.Serve(must(net.Listen("tcp", ":7070"))))
}

func describe(out http.ResponseWriter, request *http.Request) {
	fmt.Fprintf(out, "Hostname=%s\nHost=%s\nMethod=%s\nURL=%s\nProto=%s\nIP=%s\n",
		hostname, request.Host, request.Method, request.RequestURI, request.Proto, request.RemoteAddr)
	printHeaders(out, "RequestHeader", request.Header)
}

type grpcEcho struct{ pb.UnimplementedGrpcEchoServer }

func (grpcEcho) Echo(context.Context, *pb.EchoRequest) (*pb.EchoResponse, error) {
	return &pb.EchoResponse{Assertions: &pb.Assertions{Context: &pb.Context{Pod: hostname}}}, nil
}

func printHeaders(out io.Writer, field string, headers http.Header) {
	for name, values := range headers {
		for _, value := range values {
			fmt.Fprintf(out, "%s=%s:%s\n", field, name, value)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
