<!-- The Cassandra server, which compare.py fetches. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>sloop</groupId>
  <artifactId>ycsb-cassandra</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.cassandra</groupId>
      <artifactId>cassandra-all</artifactId>
      <version>5.0.9</version>
    </dependency>
  </dependencies>
</project>
