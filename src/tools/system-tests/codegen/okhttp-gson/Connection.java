import org.openapitools.client.ApiClient;

/** Configures the client that uses OkHttp, the generator's default. */
final class Connection {
    static ApiClient open(String url, String token) {
        ApiClient client = new ApiClient().setBasePath(url);
        client.setBearerToken(token);
        return client;
    }
}
