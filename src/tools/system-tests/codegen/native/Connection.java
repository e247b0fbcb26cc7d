import org.openapitools.client.ApiClient;

/** Configures the client that uses java.net.http. */
final class Connection {
    static ApiClient open(String url, String token) {
        ApiClient client = new ApiClient();
        client.updateBaseUri(url);
        return client.setRequestInterceptor(request -> request.header("Authorization", "Bearer " + token));
    }
}
